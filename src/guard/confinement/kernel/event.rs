//! The *event* by which the BPF program reports a refused write: its layout, and its decoder.
//!
//! An event has four numbers, and then *names* that each end with a zero byte. Suppose that a service with the working
//! directory `/srv/app` fails to create `logs/a`. The names are then:
//!
//! 1. the path as the caller gave it, `logs/a`;
//! 2. the directories from where that path starts up to the root, `app` and `srv`;
//! 3. the caller's control groups, also upwards, such as `app.service` and `system.slice`. Only services have these.

// These are the offsets within an event. Each of the four numbers takes 8 bytes.
/// The [`Change`], as a number.
pub const CHANGE_OFFSET: i16 = 0;
/// The caller's uid in the lower half, and its gid in the upper one.
pub const USER_OFFSET: i16 = 8;
/// How many bytes of the names belong to the path.
pub const PATH_LEN_OFFSET: i16 = 16;
/// How many bytes of names there are in all.
pub const NAMES_LEN_OFFSET: i16 = 24;
pub const NAMES_OFFSET: i32 = 32;

/// The limit on one name, and on the bytes of all names before it. So an event needs room for twice as much.
pub const NAME_BYTES_MAX: i32 = 1024;
pub const EVENT_BYTES: i32 = NAMES_OFFSET + 2 * NAME_BYTES_MAX;

/// What a program has tried to do to a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Change {
    /// It changes an existing file, and would fail anyway if that is missing.
    Write,
    /// It writes or replaces the file, or creates it.
    Create,
    MakeDirectory,
    /// It removes an existing file or directory, and would fail anyway if that is missing.
    Remove,
}

const CHANGES: [Change; 4] = [Change::Write, Change::Create, Change::MakeDirectory, Change::Remove];

/// The numbers at the beginning of an event.
pub struct Header {
    pub change: Change,
    pub uid: u32,
    /// So many bytes at the beginning of the names are those of the path. The rest are those of the control groups.
    pub path_bytes: usize,
}

impl Header {
    /// Splits an event into its header and its names. Returns `None` if it is malformed.
    pub fn split(event: &[u8]) -> Option<(Self, &[u8])> {
        // This reads the lower half of a number, which for `USER_OFFSET` is the uid.
        let number = |offset: i16| {
            let bytes = event.get(usize::from(offset.unsigned_abs())..)?.first_chunk()?;
            Some(u32::from_le_bytes(*bytes) as usize)
        };
        let change = number(CHANGE_OFFSET)?;
        let header = Self {
            change: CHANGES.into_iter().find(|it| *it as usize == change)?,
            uid: number(USER_OFFSET)? as u32,
            path_bytes: number(PATH_LEN_OFFSET)?,
        };
        Some((header, event.get(NAMES_OFFSET as usize..)?.get(..number(NAMES_LEN_OFFSET)?)?))
    }
}
