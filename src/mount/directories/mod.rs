//! Serves directories and ordinary files, and the databases among them.
//!
//! Directories and ordinary files are stored in the *tree* (crate `files`), which is replicated, so a request about them
//! may have to wait for the cluster. The dispatcher therefore runs each one as an async task. A name can also change
//! from an ordinary file to a database and back, while programs have it open.
//!
//! - [`TreeContext`] is the state that all tasks share, and a [`Call`](call::Call) is one request ([`call`]).
//! - [`routing`] finds out what a request refers to, calls its handler, and sends the answer.
//! - [`names`], [`create`], [`opening`], [`content`], [`xattrs`], [`listing`] and [`locks`] have the handlers for the
//!   entries of the tree. They share [`attributes`], [`handles`] and [`retries`].
//! - [`databases`] makes a database behave like a file, and [`conversion`] turns it back into one. SQLite's own
//!   operations are passed on to [`SharedState::answer`](crate::shared::SharedState::answer).
//! - [`companions`] handles the files beside a database.
//! - [`binding`], [`to_file`] and [`empty_to_file`] keep inodes and handles valid across a conversion.
//! - [`directory_locks`] makes `flock` on a directory hold for the whole cluster, with what [`descriptors`] finds in
//!   `/proc`.

mod attributes;
mod binding;
mod call;
mod companions;
mod content;
mod conversion;
mod create;
mod databases;
mod descriptors;
mod directory_locks;
mod empty_to_file;
mod handles;
mod listing;
mod locks;
mod names;
mod opening;
mod operations;
mod retries;
mod routing;
mod to_file;
mod xattrs;

pub(super) use call::TreeContext;
pub(super) use operations::changes_name;
pub(super) use xattrs::is_unsupported_xattr;
