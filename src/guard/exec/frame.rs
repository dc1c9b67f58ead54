//! What `litefs-py app exec` and its session send each other: a kind (1 byte), a length (4 bytes, big-endian), and the content.

use std::io;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

/// How much of a stream is read at a time.
pub const PIECE_BYTES: usize = 64 << 10;

/// It is above the kernel's usual limit on a command line.
const CONTENT_BYTES_MAX: u32 = 16 << 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    pub command: Vec<String>,
    /// The service of a Compose project.
    pub service: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// The client's first frame.
    Request(ExecRequest),
    /// The session is ready for the next input. So no input waits in the connection, where it would hide the client's end.
    WantsInput,
    /// An empty one ends the input.
    Input(Vec<u8>),
    Output(Vec<u8>),
    Errors(Vec<u8>),
    /// The session's last frame, with the exit code as a shell reports it.
    Exit(u8),
}

impl Frame {
    pub async fn write(&self, to: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let (kind, content): (u8, &[u8]) = match self {
            Self::Request(request) => (0, &serde_json::to_vec(request)?),
            Self::WantsInput => (1, &[]),
            Self::Input(bytes) => (2, bytes),
            Self::Output(bytes) => (3, bytes),
            Self::Errors(bytes) => (4, bytes),
            Self::Exit(code) => (5, &[*code]),
        };
        let len = u32::try_from(content.len()).map_err(io::Error::other)?;
        to.write_all(&[&[kind][..], &len.to_be_bytes(), content].concat()).await?;
        to.flush().await
    }

    pub async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let kind = from.read_u8().await?;
        let len = from.read_u32().await?;
        if len > CONTENT_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut content = vec![0; len as usize];
        from.read_exact(&mut content).await?;
        Ok(match (kind, &content[..]) {
            (0, _) => Self::Request(serde_json::from_slice(&content)?),
            (1, []) => Self::WantsInput,
            (2, _) => Self::Input(content),
            (3, _) => Self::Output(content),
            (4, _) => Self::Errors(content),
            (5, [code]) => Self::Exit(*code),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        })
    }
}
