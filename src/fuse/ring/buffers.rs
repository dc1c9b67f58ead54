//! The shared memory through which FUSE over `io_uring` delivers requests and takes answers.
//!
//! The kernel has one *queue* of requests for each core. The daemon registers buffers with a queue, here called *slots*
//! (the kernel's ring entries). The kernel writes a request into a slot, and later reads the answer from the same
//! place. [`Buffers`] owns the memory of all slots, and hands each [`Slot`] to the thread of one queue.
//!
//! ```text
//! | kernel's header                 | our own fields | room for a copy of   | payload           | spare room |
//! | in_header, arguments, commit_id |                | in_header, arguments | (up to max_write) |            |
//! 0                                 512                                     PAYLOAD_AT
//! ```
//!
//! A mount outlives its daemon, and the kernel remembers a slot by its address in whichever process answers. So the
//! memory is a memfd that the next daemon inherits, and maps at the same address. Only the pages that were used take
//! room.
//!
//! A daemon can be killed between any two instructions, and the kernel never resends these requests. So answering has
//! two steps. [`Slot::store_answer`] writes the answer beside the request, and marks it as complete with one atomic
//! store. [`Slot::publish_answer`] then overwrites the request, and can be repeated. The next daemon therefore finds
//! either an intact request or a complete answer in each slot.
//!
//! `unsafe` is needed to map the file, and to share it with the kernel.
#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::ptr::with_exposed_provenance_mut;
use std::sync::atomic::{AtomicU64, Ordering, compiler_fence};

use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, fstat, ftruncate, memfd_create};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap, munmap};
use rustix::process::{Resource, getrlimit};

use crate::body::header;
use crate::request::RESENT;

/// Whether a request is new, or was left by a previous daemon that may have carried it out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Delivery {
    First,
    Inherited,
}

/// The address of the mapping, at 128 GiB. The smallest address space of aarch64 has 512 GiB, and neither the loader
/// nor an allocator chooses this part.
const ADDRESS: usize = 1 << 37;

/// The number of slots, and so of requests that can wait for their answers at once, for example for a lock.
const SLOTS_MAX: usize = 16_384;

const PAGE_BYTES: usize = 4096;
/// The offset of the payload in a slot.
const PAYLOAD_AT: usize = PAGE_BYTES;
/// The size of the kernel's `struct fuse_uring_req_header`, with which a slot begins.
const KERNEL_HEADER_BYTES: usize = 288;

/// The payload is followed by room for an answer that would otherwise overwrite the request.
const SPARE_BYTES: usize = 60 << 10;

/// How much of a slot is faulted in when it is allocated. While the daemon is being killed, the kernel cannot fault in
/// pages, and can still write a request only into those that are present.
const PREFAULTED_BYTES: usize = PAYLOAD_AT + (8 << 10);

// Offsets in the kernel's header.
/// The `struct fuse_in_header` of a request, which begins with its length. The header of the answer replaces it.
const HEADER_AT: usize = 0;
/// The field `unique` of that struct, which is the id of the request.
const UNIQUE_AT: usize = 8;
/// The fixed arguments of the operation, and the room for them. Names and data are in the payload.
const ARGUMENT_AT: usize = 128;
const ARGUMENT_BYTES_MAX: usize = 128;
/// The id of the request again (`commit_id`).
const COMMIT_ID_AT: usize = 264;
/// The length of the payload: first that of the request, and then that of the answer.
const PAYLOAD_LEN_AT: usize = 272;
/// The size of `struct fuse_in_header`.
const IN_HEADER_BYTES: usize = 40;

// Offsets of our own fields.
/// The number of the slot's queue plus one. It is 0 in a slot that was never allocated.
const QUEUE_AT: usize = 512;
/// The id of the last request whose answer is completely stored.
const ANSWERED_ID_AT: usize = 520;
/// That answer's errno, the offset of its body from the start of the payload, and the length of the body.
const ERROR_AT: usize = 528;
const BODY_OFFSET_AT: usize = 532;
const BODY_LEN_AT: usize = 536;
/// The offset of the two `struct iovec`, for header and payload, with which the slot is registered.
const VECTORS_AT: usize = 544;

/// The mapping of all slots, and their allocator.
#[derive(Debug)]
pub(super) struct Buffers {
    file: OwnedFd,
    slot_bytes: usize,
    slots: Mutex<Slots>,
}

/// Which slots are allocated.
#[derive(Debug, Default)]
struct Slots {
    /// The slots below this number belong to a queue.
    used: usize,
    /// The queue of each slot of the previous daemon, by the slot's number, until the thread of that queue takes it.
    inherited: BTreeMap<usize, usize>,
}

/// One slot. Only the thread of its queue has it, and the kernel writes to it only in that thread's system calls.
pub(super) struct Slot<'a> {
    pub number: usize,
    buffers: &'a Buffers,
}

const fn slot_bytes(payload_bytes: u32) -> usize {
    PAYLOAD_AT + payload_bytes as usize + SPARE_BYTES
}

impl Buffers {
    /// Creates and maps new memory, for slots with payloads of up to `payload_bytes`.
    pub fn create(payload_bytes: u32) -> io::Result<Self> {
        let len = (SLOTS_MAX * slot_bytes(payload_bytes)) as u64;
        // A larger file would raise SIGXFSZ.
        if getrlimit(Resource::Fsize).current.is_some_and(|limit| limit < len) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        let file = memfd_create("litefs-py-requests", MemfdFlags::CLOEXEC)?;
        ftruncate(&file, len)?;
        Self::map(file, payload_bytes)
    }

    /// Maps the memory, and finds the slots that a previous daemon has used.
    pub fn map(file: OwnedFd, payload_bytes: u32) -> io::Result<Self> {
        let slot_bytes = slot_bytes(payload_bytes);
        let len = SLOTS_MAX * slot_bytes;
        if fstat(&file)?.st_size.unsigned_abs() != len as u64 {
            return Err(io::Error::other("the memory of the requests has another size"));
        }
        // Slots are allocated in order, so the first one without a queue ends the search.
        let mut slots = Slots::default();
        while slots.used < SLOTS_MAX {
            let mut field = [0; 4];
            rustix::io::pread(&file, &mut field, (slots.used * slot_bytes + QUEUE_AT) as u64)?;
            let Some(queue) = u32::from_ne_bytes(field).checked_sub(1) else { break };
            slots.inherited.insert(slots.used, queue as usize);
            slots.used += 1;
        }
        let flags = MapFlags::SHARED | MapFlags::FIXED_NOREPLACE | MapFlags::NORESERVE;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: it fails instead of replacing another mapping, so a process has only one `Buffers`.
        let start =
            unsafe { mmap(with_exposed_provenance_mut(ADDRESS), len, access, flags, &file, 0) }?;
        start.expose_provenance();
        let buffers = Self { file, slot_bytes, slots: Mutex::new(slots) };
        // A core dump would read the unused pages too, and so allocate them all (`vma_dump_size` in fs/coredump.c).
        // SAFETY: the range is the mapping, and this advice leaves its content as it is.
        unsafe { madvise(start, len, Advice::LinuxDontDump) }?;
        Ok(buffers)
    }

    pub fn file(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }

    /// Hands out the slots that the previous daemon had in this queue.
    pub fn take_inherited(&self, queue: usize) -> Vec<Slot<'_>> {
        let inherited = &mut self.slots.lock().inherited;
        let own = inherited.extract_if(.., |_, slot_queue| *slot_queue == queue);
        own.map(|(number, _)| Slot::new(self, number, queue)).collect()
    }

    /// Allocates a slot for this queue. Returns `None` if all slots are used.
    pub fn take_new(&self, queue: usize) -> Option<Slot<'_>> {
        // The lock is kept until the slot names its queue, so that the used slots have no gap.
        let mut slots = self.slots.lock();
        let slot = (slots.used < SLOTS_MAX).then(|| Slot::new(self, slots.used, queue))?;
        slots.used += 1;
        Some(slot)
    }
}

impl Drop for Buffers {
    fn drop(&mut self) {
        // SAFETY: each slot borrows `self`, so none is left.
        let _ =
            unsafe { munmap(with_exposed_provenance_mut(ADDRESS), SLOTS_MAX * self.slot_bytes) };
    }
}

impl<'a> Slot<'a> {
    /// Faults in the slot's first pages, and writes the fields that never change.
    fn new(buffers: &'a Buffers, number: usize, queue: usize) -> Self {
        let mut slot = Self { number, buffers };
        // Write one byte of each page, without changing it.
        for byte in slot.bytes()[..PREFAULTED_BYTES].iter_mut().step_by(PAGE_BYTES) {
            // SAFETY: the pointer comes from a reference.
            unsafe { std::ptr::write_volatile(byte, *byte) };
        }
        let payload_bytes = buffers.slot_bytes - PAYLOAD_AT - SPARE_BYTES;
        let vectors =
            [slot.address(), KERNEL_HEADER_BYTES, slot.address() + PAYLOAD_AT, payload_bytes];
        slot.put(VECTORS_AT, vectors.map(usize::to_ne_bytes).as_flattened());
        slot.put(QUEUE_AT, &(queue as u32 + 1).to_ne_bytes());
        slot
    }

    fn address(&self) -> usize {
        ADDRESS + self.number * self.buffers.slot_bytes
    }

    fn bytes(&mut self) -> &mut [u8] {
        let start = with_exposed_provenance_mut(self.address());
        // SAFETY: the range is part of the mapping, and `Buffers` hands out each slot only once.
        unsafe { std::slice::from_raw_parts_mut(start, self.buffers.slot_bytes) }
    }

    /// Writes a field at this offset from the start of the slot.
    fn put(&mut self, at: usize, field: &[u8]) {
        self.bytes()[at..at + field.len()].copy_from_slice(field);
    }

    /// Reads a field at this offset from the start of the slot.
    fn field<const BYTES: usize>(&mut self, at: usize) -> [u8; BYTES] {
        self.bytes()[at..].first_chunk().copied().unwrap_or([0; BYTES])
    }

    /// Reads a `u32` field, which is a length or an offset.
    fn u32_at(&mut self, at: usize) -> usize {
        u32::from_ne_bytes(self.field(at)) as usize
    }

    /// The address of the slot's two `struct iovec`, for registering it.
    pub fn vectors_address(&self) -> u64 {
        (self.address() + VECTORS_AT) as u64
    }

    /// The id of the slot's last request, or 0 if it never had one.
    pub fn request_id(&mut self) -> u64 {
        u64::from_ne_bytes(self.field(COMMIT_ID_AT))
    }

    /// Whether [`Self::store_answer`] has completed for the last request. Also true if the slot never had one.
    pub fn has_answer(&mut self) -> bool {
        self.request_id() == u64::from_ne_bytes(self.field(ANSWERED_ID_AT))
    }

    /// Returns the request in one piece, as a read of `/dev/fuse` would. For that, its header and fixed arguments are
    /// copied to just before its payload.
    pub fn message(&mut self, delivery: Delivery) -> &[u8] {
        // The total length, in the first field of the header, counts the header, the arguments and the payload.
        let total_len = self.u32_at(HEADER_AT);
        let payload_len = self.u32_at(PAYLOAD_LEN_AT);
        let argument_len =
            total_len.saturating_sub(IN_HEADER_BYTES + payload_len).min(ARGUMENT_BYTES_MAX);
        let start = PAYLOAD_AT - argument_len - IN_HEADER_BYTES;
        self.bytes().copy_within(..IN_HEADER_BYTES, start);
        self.bytes()
            .copy_within(ARGUMENT_AT..ARGUMENT_AT + argument_len, PAYLOAD_AT - argument_len);
        // Mark the copy as the kernel marks a request that it resends over `/dev/fuse`.
        if delivery == Delivery::Inherited {
            let unique = self.request_id() | RESENT;
            self.put(start + UNIQUE_AT, &unique.to_ne_bytes());
        }
        self.bytes().get(start..PAYLOAD_AT + payload_len).unwrap_or_default()
    }

    /// Stores an answer without touching the request. An answer that does not fit becomes EIO.
    pub fn store_answer(&mut self, error: i32, body: &[u8]) {
        // The body goes behind the request's payload. `publish_answer` copies it to the start of the payload, and must
        // be repeatable, so the offset is also at least the body's length: the source and the target never overlap. If
        // the request has no payload, the body goes straight to its final place.
        let offset = match self.u32_at(PAYLOAD_LEN_AT) {
            0 => 0,
            payload_len => payload_len.max(body.len()),
        };
        if PAYLOAD_AT + offset + body.len() > self.buffers.slot_bytes {
            return self.store_answer(-libc::EIO, &[]);
        }
        self.put(PAYLOAD_AT + offset, body);
        self.put(ERROR_AT, &error.to_ne_bytes());
        self.put(BODY_OFFSET_AT, &(offset as u32).to_ne_bytes());
        self.put(BODY_LEN_AT, &(body.len() as u32).to_ne_bytes());
        // The release store keeps the writes above before the mark, and the fence keeps `publish_answer` after it.
        let id = self.request_id();
        let mark = with_exposed_provenance_mut(self.address() + ANSWERED_ID_AT);
        // SAFETY: the field is aligned, and part of the slot.
        unsafe { AtomicU64::from_ptr(mark) }.store(id, Ordering::Release);
        compiler_fence(Ordering::SeqCst);
    }

    /// Copies the stored answer to where the kernel reads it, which destroys the request. It can be repeated.
    pub fn publish_answer(&mut self) {
        let start = PAYLOAD_AT + self.u32_at(BODY_OFFSET_AT);
        let len = self.u32_at(BODY_LEN_AT);
        if start != PAYLOAD_AT {
            self.bytes().copy_within(start..start + len, PAYLOAD_AT);
        }
        let error = i32::from_ne_bytes(self.field(ERROR_AT));
        let header = header(self.request_id(), error, len);
        self.put(HEADER_AT, &header.0);
        self.put(PAYLOAD_LEN_AT, &(len as u32).to_ne_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{Operation, parse};

    /// What the kernel writes for `mkdir`.
    fn put_request(slot: &mut Slot<'_>, id: u64, name: &[u8]) {
        let len = (IN_HEADER_BYTES + 8 + name.len()) as u32;
        slot.put(0, &[&len.to_ne_bytes()[..], &9_u32.to_ne_bytes(), &id.to_ne_bytes()].concat());
        slot.put(ARGUMENT_AT, &0o750_u32.to_ne_bytes());
        slot.put(PAYLOAD_AT, name);
        slot.put(PAYLOAD_LEN_AT, &(name.len() as u32).to_ne_bytes());
        slot.put(COMMIT_ID_AT, &id.to_ne_bytes());
    }

    /// The kernel resends no request of a ring, so the caller of a lost one would hang forever.
    #[test]
    fn the_next_daemon_finds_each_request_or_its_answer() {
        let first = Buffers::create(1 << 20).unwrap();
        let [mut waiting, mut answered, _unused] = [1, 1, 0].map(|it| first.take_new(it).unwrap());
        put_request(&mut waiting, 10, b"photos\0");
        put_request(&mut answered, 12, b"a\0");
        answered.store_answer(0, b"the entry of a");
        answered.publish_answer();
        let memory = first.file.try_clone().unwrap();
        drop(first);

        let next = Buffers::map(memory, 1 << 20).unwrap();
        let [mut waiting, mut answered] = next.take_inherited(1).try_into().ok().unwrap();
        assert!(!waiting.has_answer());
        let request = parse(waiting.message(Delivery::Inherited)).unwrap();
        assert_eq!((request.number(), request.is_resent()), (10, true));
        let Operation::Make { name, mode, .. } = request.operation else { panic!() };
        assert_eq!((name.to_str(), mode), (Some("photos"), libc::S_IFDIR | 0o750));
        assert!(answered.has_answer());
        answered.publish_answer();
        assert_eq!(answered.field(PAYLOAD_AT), *b"the entry of a");
        assert_eq!(answered.field::<16>(0)[..], header(12, 0, 14).0);
        assert!(next.take_inherited(1).is_empty());
        assert_eq!(next.take_new(0).unwrap().number, 3);
    }
}
