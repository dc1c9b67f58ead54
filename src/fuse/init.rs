//! INIT, the first request, which negotiates features and limits.

use std::io::{self, IoSlice};

use super::body::Body;
use super::device::Device;
use super::request;
use super::types::Features;

const MAJOR: u32 = 7;
/// The protocol version that this crate implements.
const MINOR: u32 = 40;
/// The oldest version whose answer to INIT has all fields (Linux 3.15).
const MINOR_MIN: u32 = 23;

/// The granularity of timestamps in nanoseconds.
const TIME_GRANULARITY: u32 = 1;

/// The limits that are negotiated.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// The maximum size of one WRITE in bytes.
    pub max_write: u32,
    /// The maximum number of background requests in flight, such as readahead.
    pub max_background: u16,
    /// How deep file systems may be stacked below a file for passthrough.
    pub stack_depth: u32,
}

/// Answers INIT. `wanted` gets the kernel's features. Returns the wanted ones among them.
pub(super) fn negotiate(
    device: &Device,
    wanted: impl FnOnce(Features) -> Features,
    limits: &Limits,
) -> io::Result<Features> {
    let mut buffer = vec![0; request::BUFFER_MIN];
    let (unique, offered, readahead) = loop {
        let len = match device.read(&mut buffer) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            read => read?,
        };
        let message = buffer.get(..len).unwrap_or_default();
        let init = request::init(message).ok_or_else(|| io::Error::other("no INIT came first"))?;
        if init.major > MAJOR {
            // The kernel asks again, with our version (fuse.h, "Protocol changelog").
            answer(device, init.unique, &Body::new().u32(MAJOR).u32(MINOR).bytes(&[0; 56]))?;
            continue;
        }
        if init.major < MAJOR || init.minor < MINOR_MIN {
            let found =
                format!("the kernel's FUSE is too old: version {}.{}", init.major, init.minor);
            return Err(io::Error::new(io::ErrorKind::Unsupported, found));
        }
        break (init.unique, init.features, init.max_readahead);
    };
    let always =
        [Features::ASYNC_READ, Features::BIG_WRITES, Features::MAX_PAGES, Features::INIT_EXT];
    let asked = always.into_iter().fold(wanted(offered), Features::union);
    let agreed = Features(asked.0 & offered.0);
    let page = u32::try_from(rustix::param::page_size()).unwrap_or(4096);
    let pages = u16::try_from(limits.max_write.max(readahead).div_ceil(page)).unwrap_or(u16::MAX);
    let depth = if agreed.contains(Features::PASSTHROUGH) { limits.stack_depth } else { 0 };
    let body = Body::new()
        .u32(MAJOR)
        .u32(MINOR)
        .u32(readahead)
        .u32(agreed.0 as u32)
        .u16(limits.max_background)
        // With this many background requests, the kernel considers the connection congested.
        .u16(limits.max_background / 4 * 3)
        .u32(limits.max_write)
        .u32(TIME_GRANULARITY)
        .u16(pages)
        .u16(0)
        .u32((agreed.0 >> 32) as u32)
        .u32(depth)
        .bytes(&[0; 24]);
    answer(device, unique, &body)?;
    Ok(agreed)
}

fn answer(device: &Device, unique: u64, body: &Body) -> io::Result<()> {
    let header = super::body::header(unique, 0, body.0.len());
    device.write(&[IoSlice::new(&header.0), IoSlice::new(&body.0)])
}
