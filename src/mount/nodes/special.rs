//! Files that are generated on each read, as in LiteFS: `<db>-pos`, `.primary` and `.lag`.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::nodes::database::KnownDatabase;
use crate::nodes::names::Special;
use litefs_py_commit::file_api::Databases;
use litefs_py_fuse::FileHandle;

/// Returns the text of `<db>-pos`: the transaction number and the checksum, with 16 hexadecimal digits each and a slash
/// between them.
pub(crate) fn position(known: &KnownDatabase) -> String {
    format!("{}\n", known.storage.position())
}

/// Returns the text of `.primary` or `.lag`, or `None` if the file does not exist. `.primary` exists only while another
/// node is the primary.
pub(crate) fn content(which: Special, databases: &dyn Databases) -> Option<String> {
    match which {
        Special::Primary => databases.primary().map(|name| format!("{name}\n")),
        Special::Lag => Some(format!("{}\n", databases.lag_ms())),
    }
}

/// The text that each handle is reading. The content may change between two reads, and a program must not get a mix of
/// two versions.
#[derive(Default)]
pub(crate) struct GeneratedTexts(Mutex<HashMap<u64, String>>);

impl GeneratedTexts {
    /// A read at offset 0 generates a new text with `make`. Other reads continue in that text.
    pub(crate) fn read(
        &self,
        handle: FileHandle,
        offset: u64,
        len: u32,
        make: impl FnOnce() -> String,
    ) -> Vec<u8> {
        let mut texts = self.0.lock();
        if offset == 0 {
            texts.insert(handle.0, make());
        }
        let text = texts.entry(handle.0).or_default().as_bytes();
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(text.len());
        let end = start.saturating_add(len as usize).min(text.len());
        text.get(start..end).unwrap_or_default().to_vec()
    }

    pub(crate) fn close(&self, handle: FileHandle) {
        self.0.lock().remove(&handle.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_that_changes_between_two_reads_stays_whole() {
        let texts = GeneratedTexts::default();
        let file = FileHandle(1);
        assert_eq!(texts.read(file, 0, 100, || "9\n".into()), b"9\n");
        assert_eq!(texts.read(file, 2, 100, || "10\n".into()), b"", "the end of the first");
        assert_eq!(texts.read(file, 0, 2, || "10\n".into()), b"10", "fresh from the beginning");
        assert_eq!(texts.read(file, 2, 100, || "7\n".into()), b"\n");
        assert_eq!(texts.read(file, u64::MAX, u32::MAX, || unreachable!()), b"");
        texts.close(file);
        assert!(texts.0.lock().is_empty());
    }
}
