//! Thin wrappers of the system call `bpf(2)`: they load and attach a program, and read its ring buffer.
//!
//! litefs-py lets an application write only to some paths, and uses a BPF program to learn which writes the kernel has
//! refused. The numbers and the layouts here are those of `linux/bpf.h`.
#![expect(unsafe_code, reason = "neither std nor rustix has this system call")]

use std::ffi::CStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use memmap2::{MmapOptions, MmapRaw};
use rustix::param::page_size;

use super::assembler::Instruction;

// These are the commands of the system call, the type of the map, and the type of the program.
const MAP_CREATE: u32 = 0;
const PROG_LOAD: u32 = 5;
const PROG_TEST_RUN: u32 = 10;
const RAW_TRACEPOINT_OPEN: u32 = 17;
const MAP_TYPE_RINGBUF: u64 = 27;
const PROG_TYPE_RAW_TRACEPOINT: u64 = 17;

/// The kernel lets only a program under a licence that is compatible with its own read memory.
const LICENCE: &CStr = c"Dual MIT/GPL";

/// The capacity of the ring buffer.
const RING_BYTES: usize = 1 << 20;

/// A record in the ring begins with a header of this size. Its first 32 bits are the length, with the two flags below.
const RECORD_HEADER_BYTES: usize = 8;
/// The BPF program is still writing the record.
const IS_BUSY: u32 = 1 << 31;
/// The BPF program has reserved the record, and then withdrawn it.
const IS_DISCARDED: u32 = 1 << 30;

/// Makes the system call. `attributes` is the beginning of `union bpf_attr`, as words of 64 bits. Where a word has two
/// fields of 32 bits, the first is its lower half.
///
/// # Safety
///
/// Each address among the attributes has to be valid for what the command does with it.
unsafe fn bpf(command: u32, attributes: &mut [u64]) -> io::Result<i32> {
    // SAFETY: the kernel uses no more of the attributes than their size, and the caller vouches for their addresses.
    let result = unsafe {
        libc::syscall(libc::SYS_bpf, command, attributes.as_mut_ptr(), size_of_val(attributes))
    };
    if result >= 0 {
        return Ok(result as i32);
    }
    Err(io::Error::other(format!("BPF cannot be used: {}", io::Error::last_os_error())))
}

/// Loads a program for a raw tracepoint, which needs root.
pub fn load(program: &[Instruction]) -> io::Result<OwnedFd> {
    let kind_and_length = PROG_TYPE_RAW_TRACEPOINT | (program.len() as u64) << 32;
    // The fields are `prog_type` with `insn_cnt`, `insns` and `license`.
    let mut attributes = [kind_and_length, program.as_ptr() as u64, LICENCE.as_ptr() as u64];
    // SAFETY: the kernel only reads the program and the licence, and returns a new descriptor.
    unsafe { Ok(OwnedFd::from_raw_fd(bpf(PROG_LOAD, &mut attributes)?)) }
}

/// Runs a program in the calling thread, and returns its result.
pub fn run_once(program: BorrowedFd<'_>) -> io::Result<u32> {
    // The fields are `prog_fd`, and in the upper half `retval`, which the kernel fills in.
    let mut attributes = [program.as_raw_fd().cast_unsigned().into()];
    // SAFETY: there is no address.
    unsafe { bpf(PROG_TEST_RUN, &mut attributes) }?;
    Ok((attributes[0] >> 32) as u32)
}

/// Attaches a program to a raw tracepoint. It stays attached until the returned descriptor is closed.
pub fn attach(program: BorrowedFd<'_>, tracepoint: &CStr) -> io::Result<OwnedFd> {
    // The fields are `name` and `prog_fd`.
    let mut attributes = [tracepoint.as_ptr() as u64, program.as_raw_fd().cast_unsigned().into()];
    // SAFETY: the kernel only reads the name, and returns a new descriptor.
    unsafe { Ok(OwnedFd::from_raw_fd(bpf(RAW_TRACEPOINT_OPEN, &mut attributes)?)) }
}

/// A ring buffer, through which a program sends records (the kernel's `Documentation/bpf/ringbuf.rst`).
pub struct Ring {
    map: OwnedFd,
    /// A page that begins with the position up to which this process has read. Both positions count bytes, and only grow.
    consumer: MmapRaw,
    /// A page that begins with the position up to which the BPF program has reserved records. The data follows, and is
    /// mapped twice in a row, so that no record wraps around.
    producer: MmapRaw,
}

impl Ring {
    pub fn new() -> io::Result<Self> {
        // The fields are `map_type` with `key_size`, and `value_size` with `max_entries`. Both sizes are 0.
        let mut attributes = [MAP_TYPE_RINGBUF, (RING_BYTES as u64) << 32];
        // SAFETY: there is no address, and the kernel returns a new descriptor.
        let map = unsafe { OwnedFd::from_raw_fd(bpf(MAP_CREATE, &mut attributes)?) };
        let page = page_size();
        let consumer = MmapOptions::new().len(page).map_raw(&map)?;
        let producer = MmapOptions::new()
            .offset(page as u64)
            .len(page + 2 * RING_BYTES)
            .map_raw_read_only(&map)?;
        Ok(Self { map, consumer, producer })
    }

    /// Takes the next record. Returns `None` if none is complete. It follows `ringbuf_process_ring` in libbpf.
    #[expect(clippy::cast_ptr_alignment, reason = "pages and records are aligned to 8 bytes")]
    pub fn take(&mut self) -> Option<Vec<u8>> {
        // SAFETY: both pages are mapped, and the kernel accesses the positions atomically too.
        let (consumer_position, producer_position) = unsafe {
            (
                &*self.consumer.as_ptr().cast::<AtomicU64>(),
                &*self.producer.as_ptr().cast::<AtomicU64>(),
            )
        };
        // The loop repeats only to skip discarded records.
        loop {
            let position = consumer_position.load(Ordering::Relaxed);
            if position >= producer_position.load(Ordering::Acquire) {
                return None;
            }
            let start = page_size() + position as usize % RING_BYTES;
            // SAFETY: a record begins there, within the first copy of the data.
            let header = unsafe { &*self.producer.as_ptr().add(start).cast::<AtomicU32>() };
            let header = header.load(Ordering::Acquire);
            if header & IS_BUSY != 0 {
                return None;
            }
            let len = (header & !IS_DISCARDED) as usize;
            // SAFETY: the record is smaller than the ring, and nobody changes it until the position has passed it.
            let record = unsafe {
                let body = self.producer.as_ptr().add(start + RECORD_HEADER_BYTES);
                std::slice::from_raw_parts(body, len).to_vec()
            };
            let padded_len = (RECORD_HEADER_BYTES + len).next_multiple_of(RECORD_HEADER_BYTES);
            consumer_position.store(position + padded_len as u64, Ordering::SeqCst);
            if header & IS_DISCARDED == 0 {
                return Some(record);
            }
        }
    }
}

impl AsFd for Ring {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.map.as_fd()
    }
}
