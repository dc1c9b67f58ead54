//! Tests ordinary files beside the databases, through the calls that the mount makes.
//!
//! A program on each node writes a file, renames it, and appends its number to a list that all share. A number whose
//! append was answered is in the list once (no-lost-ack). Whoever reads a number finds its file, whole. And of the
//! nodes that create one name, only one succeeds.
//!
//! Between these rounds it writes rising numbers into its own slot of a shared file, and counts under a lock:
//! - newest-wins: no slot ever shows less than was acknowledged for it, and no failed write replaces a later one.
//! - written-back: a file that stays open is published without any call.
//! - lock-protects: the counter lies in another file than the lock, and no value is acknowledged twice.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::executor::block_on;
use litefs_py_base::ports::{ByteRange, LockKind};
use litefs_py_commit::file_api::Access;
use litefs_py_files::{
    Entry, FileError, FileInstance, Files, Holder, LeaseTiming, LockRequest, Locker, NewEntry,
    Opener, Permissions, ROOT, RenameMode, RequestId, Timing, WriteMode,
};

use crate::app::{self, COUNTS, add};
use crate::checker::{Fate, hash_of};
use crate::contents::{Contents, ReadError};
use crate::node::{Sim, Up};
use crate::os::threads::{self, NODES, machine};

pub const LIST: &str = "list";
pub const PERMISSIONS: Permissions = Permissions { mode: libc::S_IFREG | 0o644, uid: 0, gid: 0 };

/// Both times are short enough to end during a fault.
pub const TIMING: Timing = Timing {
    lease: LeaseTiming {
        time: Duration::from_millis(1500),
        clock: || Duration::from_nanos(machine().now),
    },
    expiry: Duration::from_secs(6),
};

const SECOND: u64 = 1_000_000_000;

/// The thread and the process of a program that the daemon cannot see.
const UNSEEN: u32 = 0;

static RUNNING: [AtomicBool; NODES] = [const { AtomicBool::new(false) }; NODES];

/// The last number that was acknowledged for each node's slot, and the highest value of the counter.
static SLOTS: [AtomicU64; NODES] = [const { AtomicU64::new(0) }; NODES];
static COUNTED: AtomicU64 = AtomicU64::new(0);
static COUNTED_VALUES: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());
static ROUNDS: AtomicUsize = AtomicUsize::new(0);

/// The names that some node was told it has created.
static CREATED: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

type Result<T> = std::result::Result<T, FileError>;

/// Every third file is a block. Half of these have one of a few contents, so nodes register the same block.
fn content(number: u64) -> Vec<u8> {
    match number % 6 {
        0 => number.to_be_bytes().repeat(9000),
        3 => (number % 5).to_be_bytes().repeat(9000),
        _ => number.to_be_bytes().repeat(30),
    }
}

/// Whether the program of this node has not ended yet.
pub fn runs(node: usize) -> bool {
    RUNNING[node].load(Ordering::Relaxed)
}

/// Starts the program of a node. It ends with the node's daemon.
pub fn begin(sim: &Arc<Sim>, up: &Up) {
    let sim = Arc::clone(sim);
    let files = Arc::clone(&up.files);
    let node = up.life.node;
    files.start(Duration::ZERO).unwrap();
    RUNNING[node].store(true, Ordering::Relaxed);
    let _runs = std::thread::spawn(move || {
        while !app::is_quiet() {
            let done = round(&sim, &files, node).and_then(|()| {
                match ROUNDS.fetch_add(1, Ordering::Relaxed) % 4 {
                    0 => write_slot(&files, &sim, node),
                    1 => leave_open(&files, &sim),
                    _ => count(&files, &sim),
                }
            });
            add(if done.is_ok() { &COUNTS.files } else { &COUNTS.errors });
            app::pause(app::chance().below(sim.plan.file_pause_ns));
        }
        RUNNING[node].store(false, Ordering::Relaxed);
    });
}

fn round(sim: &Sim, files: &Files, node: usize) -> Result<()> {
    create(sim, files, &format!("lock-{}", machine().now / sim.plan.file_pause_ns))?;
    let number = app::number();
    let draft = format!("{number}.new");
    let name = number.to_string();
    write(files, &create(sim, files, &draft)?, &content(number), None)?;
    let from = (ROOT, draft.as_bytes());
    let to = (ROOT, name.as_bytes());
    block_on(files.names.rename(from, to, RenameMode::Replace, (UNSEEN, UNSEEN)))?;

    // The block that this replaces expires, and the nodes remove it while others arrive.
    if number.is_multiple_of(2) {
        let replaced = Entry { size: 0, ..create(sim, files, &format!("replaced-{node}"))? };
        write(files, &replaced, &(!number).to_be_bytes().repeat(9000), None)?;
    }

    let list = create(sim, files, LIST)?;
    sim.ledger.lock().unwrap().fate(LIST, number, Fate::Unknown);
    write(files, &list, &number.to_be_bytes(), Some(number))?;
    sim.ledger.lock().unwrap().fate(LIST, number, Fate::Acknowledged);

    for listed in read_list(files)?.into_iter().rev().take(3) {
        if read(files, &listed.to_string())? != content(listed) {
            sim.ledger
                .lock()
                .unwrap()
                .contradicts(&format!("the file {listed} is not what was written"));
        }
    }
    Ok(())
}

fn number_in(bytes: &[u8], slot: usize) -> u64 {
    bytes.as_chunks().0.get(slot).map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

fn put(files: &Files, instance: FileInstance, slot: usize, number: u64) -> Result<()> {
    block_on(files.content.write(
        instance,
        slot as u64 * 8,
        &number.to_be_bytes(),
        WriteMode::AtOffset,
        UNSEEN,
    ))
}

/// Without a barrier or a lock, so the draft may begin with an old version.
fn write_slot(files: &Files, sim: &Sim, node: usize) -> Result<()> {
    let number = app::number();
    with_open(files, &create(sim, files, "slots")?, true, |instance| {
        put(files, instance, node, number)?;
        threads::sleep(app::chance().below(SECOND / 2));
        block_on(files.content.sync(instance, UNSEEN))
    })?;
    SLOTS[node].store(number, Ordering::Relaxed);
    Ok(())
}

fn leave_open(files: &Files, sim: &Sim) -> Result<()> {
    let name = format!("{}.open", app::number());
    with_open(files, &create(sim, files, &name)?, true, |instance| {
        put(files, instance, 0, 1)?;
        let is_published = || {
            files
                .entry_at(name.as_bytes())
                .is_ok_and(|entry| entry.is_some_and(|entry| entry.size == 8))
        };
        for tick in 0..20 {
            // A fault may delay the writeback, but then it also delays this change, which is queued later.
            if tick == 12 {
                create(sim, files, &format!("{name}.later"))?;
            }
            if is_published()
                || !files.writeback.unpublished().is_empty()
                || files.writeback.unpublished_age().is_zero()
                || app::is_quiet()
            {
                return Ok(());
            }
            threads::sleep(SECOND / 4);
        }
        sim.ledger
            .lock()
            .unwrap()
            .wrong(&format!("written-back: nothing has tried to publish {name}"))
    })
}

fn count(files: &Files, sim: &Sim) -> Result<()> {
    let lock = create(sim, files, "counter.lock")?;
    let counter = create(sim, files, "counter")?;
    let locker = Locker { file: lock.id, is_flock: true, owner: app::number().cast_signed() };
    let range = ByteRange { start: 0, end: u64::MAX };
    let holder = Holder::new(0, UNSEEN);
    let request = LockRequest {
        locker,
        holder,
        range,
        kind: LockKind::Exclusive,
        is_blocking: true,
        number: app::number(),
        thread: UNSEEN,
    };
    let give_up = async {
        files.sleep(Duration::from_secs(1)).await;
        libc::EINTR
    };
    match block_on(files.locks.lock(request, give_up)) {
        Err(FileError::Errno(libc::EINTR)) => return Ok(()),
        locked => locked?,
    }
    let counted = with_open(files, &counter, true, |instance| {
        block_on(files.publisher.refresh(instance))?;
        let value = number_in(&block_on(files.content.read(instance, 0, 8))?, 0) + 1;
        threads::sleep(app::chance().below(SECOND / 2));
        // Compare with the time before the write. A node that is paused after its commit answers after later holders.
        let highest = COUNTED.load(Ordering::Relaxed);
        put(files, instance, 0, value)?;
        block_on(files.content.sync(instance, UNSEEN))?;
        if value <= highest || !COUNTED_VALUES.lock().unwrap().insert(value) {
            let why = format!("lock-protects: the counter gave {value} again");
            sim.ledger.lock().unwrap().contradicts(&why);
        }
        COUNTED.fetch_max(value, Ordering::Relaxed);
        Ok(())
    });
    block_on(files.locks.unlock_matching(|other, _| *other == locker, UNSEEN)).and(counted)
}

/// Creates the file, or finds it if it exists.
fn create(sim: &Sim, files: &Files, name: &str) -> Result<Entry> {
    let request = RequestId { number: app::number(), is_resent: false };
    let new = NewEntry { permissions: PERMISSIONS, target: Vec::new(), request };
    match block_on(files.names.make(ROOT, name.as_bytes(), new)) {
        Err(error @ FileError::Errno(libc::EEXIST)) => {
            files.entry_at(name.as_bytes())?.ok_or(error)
        }
        Ok(entry) if !CREATED.lock().unwrap().insert(name.to_owned()) => {
            sim.ledger.lock().unwrap().contradicts(&format!("{name} was created twice"));
            Ok(entry)
        }
        made => made,
    }
}

fn with_open<T>(
    files: &Files,
    entry: &Entry,
    writes: bool,
    work: impl FnOnce(FileInstance) -> Result<T>,
) -> Result<T> {
    let instance = files.open_files.instance_of(entry, |_| false)?;
    let handle = app::number();
    files.content.open(instance, handle, Access::writing_if(writes), Opener::default())?;
    let done = work(instance);
    block_on(files.content.release(instance, handle)).and(done)
}

fn write(files: &Files, entry: &Entry, bytes: &[u8], append: Option<u64>) -> Result<()> {
    with_open(files, entry, true, |instance| {
        let how = append.map_or(WriteMode::AtOffset, |request| WriteMode::Append { request });
        block_on(files.content.write(instance, entry.size, bytes, how, UNSEEN))?;
        block_on(files.content.sync(instance, UNSEEN))
    })
}

/// A file that is missing is empty.
fn read(files: &Files, name: &str) -> Result<Vec<u8>> {
    let Some(entry) = files.entry_at(name.as_bytes())? else { return Ok(Vec::new()) };
    with_open(files, &entry, false, |instance| block_on(files.content.read(instance, 0, u32::MAX)))
}

fn read_list(files: &Files) -> Result<Vec<u64>> {
    Ok(read(files, LIST)?.as_chunks().0.iter().map(|bytes| u64::from_be_bytes(*bytes)).collect())
}

/// The list as this node has it at the end, and its hash.
pub fn read_all(up: &Up, _name: &str) -> std::result::Result<Contents, ReadError> {
    let files = &*up.files;
    let list = read_list(files)?;
    for number in &list {
        if read(files, &number.to_string())? != content(*number) {
            return Err(ReadError::WrongContent(*number));
        }
    }
    let slots = read(files, "slots")?;
    let counter = read(files, "counter")?;
    if let Some(node) =
        (0..NODES).find(|node| number_in(&slots, *node) < SLOTS[*node].load(Ordering::Relaxed))
    {
        return Err(ReadError::StaleSlot(node));
    }
    if number_in(&counter, 0) < COUNTED.load(Ordering::Relaxed) {
        return Err(ReadError::StaleCounter);
    }
    let hash = hash_of(&list);
    Ok((list, hash))
}
