//! Describes an application once, so that every machine of the cluster can run it, and moves its data onto the replicated
//! mount and off it again ([decision](../../../docs/internals/decisions/definitions-and-approvals.md)).
//!
//! An application is a command, some systemd units or a Compose project. On each machine, a *guard* process supervises
//! it. Its *places* are the directories and files that it expects at their usual paths, and that are kept on the mount.
//!
//! - A [`Definition`] holds the options of the guards, and what was observed of the running application. For a Compose
//!   project it also holds a [`ProjectCopy`], which a [`ProjectBundle`] makes. [`CodeFingerprint`] has hashes of the
//!   programs that each machine provides itself, and [`HostResources`] lists what two applications must not share.
//! - The [`Store`] keeps the definitions on the mount. Root *approves* one of them by its hash, and each machine then
//!   makes a local [`Installation`] of that one.
//! - An [`Adoption`] plans a new definition from what runs on this machine. Its [`Transfer`] copies the places to the
//!   mount, and an [`UndoPlan`] says how to start the original again if the addition fails.
//! - [`Cloning`] derives the definition of an isolated copy, and a [`Handback`] turns an application back into a plain
//!   installation that needs no cluster.
//!
//! All functions block, except those that are `async`.

mod adoption;
mod capture;
mod cloned_project;
mod cloning;
mod code;
mod code_paths;
mod content;
mod database_copy;
mod format;
mod handback;
mod host_resources;
mod image_archive;
mod installation;
mod kept_container;
mod local_images;
mod mirror;
mod observation;
mod original;
mod project_copy;
mod store;
mod transfer;
mod undo_plan;

pub use adoption::{Adoption, AdoptionOptions, InitialContent};
pub use capture::{ProjectBundle, Pull, provide_images};
pub use cloning::{CloneOptions, ClonePair, Cloning};
pub use code::CodeFingerprint;
pub use content::Definition;
pub use handback::Handback;
pub use host_resources::HostResources;
pub use installation::{Installation, SERVICE};
pub(crate) use mirror::Mirror;
pub use mirror::{Progress, copy_all};
pub use project_copy::ProjectCopy;
pub use store::Store;
pub use transfer::Transfer;
pub(crate) use transfer::catch_up;
pub use undo_plan::{AdditionReached, StoredUndoPlan, UndoPlan};
