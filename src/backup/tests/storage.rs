//! A storage in memory, which can fail at a chosen request.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;
use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::BackupError;
use crate::storage::{Content, LevelNames, Reader, Storage};

pub type Files = BTreeMap<String, Vec<u8>>;
type Change = Box<dyn FnOnce(&mut Files) + Send>;

pub enum Fault {
    /// The request takes effect, and its answer is lost.
    LostAnswer,
    /// The request seems to fail, and takes effect at [`Memory::deliver`].
    Late,
    /// This request and all after it fail.
    Outage,
    /// The caller is paused while this function runs.
    Pause(Box<dyn FnOnce() + Send>),
}

#[derive(Default)]
pub struct State {
    pub files: Files,
    pub requests: usize,
    /// Without the head, which is rewritten as time passes.
    pub sent_bytes: usize,
    pub is_down: bool,
    /// No revision of the catalog can be created.
    pub is_full: bool,
    /// With the number of the request that it strikes.
    pub fault: Option<(usize, Fault)>,
    late: Vec<Change>,
}

#[derive(Default)]
pub struct Memory {
    pub state: Mutex<State>,
    /// Each read transaction holds a clone of this.
    pub readers: Arc<()>,
}

impl Memory {
    /// The same files, without faults.
    pub fn snapshot(&self) -> Self {
        Self::with(self.state.lock().files.clone())
    }

    pub fn with(files: Files) -> Self {
        Self { state: Mutex::new(State { files, ..State::default() }), ..Self::default() }
    }

    pub fn deliver(&self) {
        let state = &mut *self.state.lock();
        state.late.drain(..).for_each(|change| change(&mut state.files));
    }

    fn request<T>(
        &self,
        act: impl FnOnce(&mut Files) -> T + Send + 'static,
    ) -> Result<T, BackupError> {
        assert_eq!(Arc::strong_count(&self.readers), 1, "no database is locked during a request");
        let mut state = self.state.lock();
        let number = state.requests;
        state.requests += 1;
        match state.fault.take_if(|(at, _)| *at == number).map(|(_, fault)| fault) {
            None if state.is_down => {}
            None => return Ok(act(&mut state.files)),
            Some(Fault::Outage) => state.is_down = true,
            Some(Fault::LostAnswer) => _ = act(&mut state.files),
            Some(Fault::Late) => state.late.push(Box::new(|files| _ = act(files))),
            Some(Fault::Pause(meanwhile)) => {
                drop(state);
                meanwhile();
                return Ok(act(&mut self.state.lock().files));
            }
        }
        Err(failure())
    }
}

fn failure() -> BackupError {
    BackupError::Storage { what: "asking", place: "memory".into(), why: "a fault".into() }
}

impl Storage for Memory {
    fn url_of(&self, name: &str) -> String {
        name.to_owned()
    }

    fn level_names(&self) -> LevelNames {
        LevelNames::OfDirectory
    }

    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, BackupError> {
        let prefix = format!("{directory}/").trim_start_matches('/').to_owned();
        let after = after.to_owned();
        self.request(move |files| {
            let below =
                files.range(prefix.clone()..).map_while(|(name, _)| name.strip_prefix(&prefix));
            let names: BTreeSet<_> = below.filter_map(|name| name.split('/').next()).collect();
            names.into_iter().map(str::to_owned).filter(|name| *name > after).collect()
        })
    }

    fn put(&self, name: &str, content: &mut dyn Content, _: i64) -> Result<(), BackupError> {
        let name = name.to_owned();
        let mut bytes = Vec::new();
        let len = content.read_to_end(&mut bytes).unwrap();
        if name != ".catalog/head" {
            self.state.lock().sent_bytes += len;
        }
        self.request(|files| _ = files.insert(name, bytes))
    }

    fn create(&self, name: &str, bytes: &[u8]) -> Result<bool, BackupError> {
        if self.state.lock().is_full {
            return Err(failure());
        }
        let name = name.to_owned();
        let bytes = bytes.to_vec();
        self.request(|files| !files.contains_key(&name) && files.insert(name, bytes).is_none())
    }

    fn copy(&self, from: &str, to: &str, _: i64) -> Result<(), BackupError> {
        let from = from.to_owned();
        let to = to.to_owned();
        self.request(move |files| {
            files.get(&from).cloned().map(|bytes| _ = files.insert(to, bytes))
        })?
        .ok_or_else(failure)
    }

    fn read(&self, name: &str, range: Range<u64>) -> Result<Option<Reader>, BackupError> {
        let name = name.to_owned();
        self.request(move |files| {
            let bytes = files.get(&name)?;
            let part =
                &bytes[bytes.len().min(range.start as usize)..bytes.len().min(range.end as usize)];
            Some(Box::new(Cursor::new(part.to_vec())) as Reader)
        })
    }

    fn remove(&self, names: &[String]) -> Result<(), BackupError> {
        let names = names.to_vec();
        if names.is_empty() {
            Ok(())
        } else {
            self.request(move |files| files.retain(|name, _| !names.contains(name)))
        }
    }

    fn remove_directory(&self, directory: &str) -> Result<(), BackupError> {
        let prefix = format!("{directory}/");
        self.request(move |files| files.retain(|name, _| !name.starts_with(&prefix)))
    }
}
