//! Applications that are defined once for all machines (docs/internals/decisions/definitions-and-approvals.md).
//!
//! A [`Definition`] has the options of the application's guards, and what an [`observer`] has seen of it. For a Compose
//! project, it also has a [`project_copy`], which a [`capture`] makes. The [`store`] keeps definitions on the mount in their
//! [`format`](mod@format), and each machine makes an [`installation`] of the one that root has approved, with an [`editable`]
//! project. No two have the same [`claims`]. The [`code`] that each machine has for itself is only described.
//!
//! The [`adoption`] of an application stops the [`original`] for the end of the [`transfer`] of its data, with a [`way_back`], and the
//! [`handback`] copies that out again. Both use a [`mirror`], and so does the copy from which to [`undo`] an update. A large
//! database becomes a [`database_copy`]. A plan also covers the [`containers_data`] outside the volumes, and an original
//! container stays as a [`kept_container`]. All calls block, except those that are async.

mod adoption;
mod capture;
mod claims;
mod cloned_project;
mod cloning;
mod code;
mod containers_data;
mod content;
mod database_copy;
mod editable;
mod format;
mod handback;
mod image_archive;
mod installation;
mod kept_container;
mod local_images;
mod mirror;
mod observer;
mod original;
mod project_copy;
mod readdress;
mod store;
mod transfer;
mod undo;
mod way_back;

pub use adoption::{Adoption, Content, Wishes};
pub use capture::{Capture, Pull, provide_images};
pub use claims::Claims;
pub use cloning::{CloneWishes, Cloning, Pair};
pub use code::Code;
pub use content::Definition;
pub use handback::Handback;
pub use installation::{Installation, SERVICE};
pub use mirror::{Progress, copy_all};
pub use original::Successor;
pub use project_copy::ProjectCopy;
pub use store::Store;
pub use transfer::Transfer;
pub use undo::{UndoCopy, failed_name, has_room_to_undo};
pub use way_back::{StoredWayBack, WayBack};
