//! The kernel's table of mounts (`proc_pid_mountinfo(5)`). Reading it sends no request to any mount.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

pub const MOUNT_TABLE: &str = "/proc/self/mountinfo";

/// One line of the table of mounts.
pub struct Mount {
    /// The minor number of the device.
    pub minor: u32,
    pub point: PathBuf,
    /// The type of the file system, such as `fuse.sshfs`.
    pub kind: String,
    pub source: String,
}

/// All mounts, in the order of mounting.
pub fn mounts() -> io::Result<Vec<Mount>> {
    Ok(parse_mounts(&std::fs::read(MOUNT_TABLE)?))
}

pub fn parse_mounts(table: &[u8]) -> Vec<Mount> {
    table.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

/// The third field is the device, and the fifth is the mount point. The type and the source follow a field "-".
fn parse_line(line: &[u8]) -> Option<Mount> {
    let text = |field| String::from_utf8_lossy(field).into_owned();
    let mut fields = line.split(|byte| *byte == b' ');
    let minor = text(fields.nth(2)?).split_once(':')?.1.parse().ok()?;
    let point = unescape(fields.nth(1)?);
    fields.find(|field| *field == b"-")?;
    Some(Mount { minor, point, kind: text(fields.next()?), source: text(fields.next()?) })
}

/// The kernel writes a blank or a backslash as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut bytes = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&first, after)) = rest.split_first() {
        let octal = if first == b'\\' { leading_octal(after) } else { None };
        let (byte, taken) = octal.map_or((first, 0), |byte| (byte, 3));
        bytes.push(byte);
        rest = after.get(taken..).unwrap_or_default();
    }
    PathBuf::from(OsString::from_vec(bytes))
}

fn leading_octal(bytes: &[u8]) -> Option<u8> {
    let digits = std::str::from_utf8(bytes.get(..3)?).ok()?;
    u8::from_str_radix(digits, 8).ok()
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt;

    use super::*;

    #[test]
    fn mount_points_are_unescaped_and_broken_lines_are_skipped() {
        let table = b"40 36 0:50 / /tmp/my\\040dev/n1/mount rw shared:1 - fuse a rw\n\
            43 36 0:53 / /tmp/back\\134slash rw - fuse a rw\n\nshort line\n";
        let points: Vec<_> = parse_mounts(table).into_iter().map(|mount| mount.point).collect();
        assert_eq!(points, ["/tmp/my dev/n1/mount", "/tmp/back\\slash"].map(PathBuf::from));
    }

    #[test]
    fn invalid_escapes_are_left_unchanged() {
        for text in ["\\", "\\0", "\\999", "\\zzz", "a\\04"] {
            assert_eq!(unescape(text.as_bytes()).as_os_str().as_bytes(), text.as_bytes());
        }
    }
}
