//! Reads the recorded file operations of SQLite in tests/fixtures/capture.
#![allow(clippy::panic, clippy::missing_panics_doc)]

pub const DATABASE: u8 = 0;
pub const JOURNAL: u8 = 1;
pub const WAL: u8 = 2;
pub const SHM: u8 = 3;

#[derive(Debug, Clone)]
pub enum Op {
    Write { file: u8, offset: u64, data: Vec<u8> },
    Truncate { file: u8, len: u64 },
    Unlink { file: u8 },
    Lock { file: u8, start: u64, len: u64, kind: u64 },
    Exit,
}

/// `record.py` describes the format.
pub fn parse(name: &str, bytes: &[u8]) -> Vec<Op> {
    let mut at = 0;
    let mut ops = Vec::new();
    let byte = |at: &mut usize| {
        *at += 1;
        bytes[*at - 1]
    };
    let number = |at: &mut usize| {
        let mut value = 0;
        let mut shift = 0;
        loop {
            let next = byte(at);
            value |= u64::from(next & 127) << shift;
            shift += 7;
            if next < 128 {
                return value;
            }
        }
    };
    while at < bytes.len() {
        let what = byte(&mut at);
        let file = byte(&mut at);
        ops.push(match what {
            b'W' => {
                let offset = number(&mut at);
                let len = number(&mut at) as usize;
                let mut data = Vec::new();
                while data.len() < len {
                    let kept = number(&mut at) as usize;
                    data.extend_from_slice(&bytes[at..at + kept]);
                    at += kept;
                    data.resize(data.len() + number(&mut at) as usize, 0);
                }
                assert_eq!(data.len(), len);
                Op::Write { file, offset, data }
            }
            b'T' => Op::Truncate { file, len: number(&mut at) },
            b'U' => Op::Unlink { file },
            b'L' => {
                let start = number(&mut at);
                let len = number(&mut at);
                let kind = number(&mut at);
                Op::Lock { file, start, len, kind }
            }
            b'X' => Op::Exit,
            _ => panic!("{name}: operation {what} at {at}"),
        });
    }
    ops
}
