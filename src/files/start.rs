//! How a daemon begins.

/// What has become of the mount of the previous daemon.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    /// It has ended, and with it all handles.
    NewMount,
    /// Programs still use it.
    ResumedMount,
}
