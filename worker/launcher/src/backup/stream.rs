//! Receives the file that the worker streams to [`STREAM_PORT`].

use super::error::BackupError;
use crate::clock;
use bulkhead_launcher_protocol::backup::{STREAM_ABORT, STREAM_PORT};
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::Duration;

/// Maximum time until the worker connects. A worker that has restarted never does.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_REASON_BYTES: u64 = 512;
const BUFFER_BYTES: usize = 64 << 10;

/// Waits for the worker's connection.
pub(super) fn accept() -> Result<TcpStream, BackupError> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, STREAM_PORT))?;
    if !clock::wait_readable(&listener, Some(clock::monotonic() + ACCEPT_TIMEOUT))? {
        return Err(BackupError::CutStream(io::ErrorKind::TimedOut.into()));
    }
    Ok(listener.accept()?.0)
}

/// Asks the worker for the file, and copies it to `to`. Fails unless the file is complete.
pub(super) fn receive(mut worker: TcpStream, to: &mut impl Write) -> io::Result<()> {
    worker.write_all(&[1])?;
    copy_frames(worker, to).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => io::Error::other("the node's worker has stopped"),
        _ => error,
    })
}

fn copy_frames(mut from: impl Read, to: &mut impl Write) -> io::Result<()> {
    let (mut header, mut buffer) = ([0; 4], vec![0; BUFFER_BYTES]);
    loop {
        from.read_exact(&mut header)?;
        let mut left = match u32::from_be_bytes(header) {
            0 => return Ok(()),
            STREAM_ABORT => return Err(io::Error::other(io::read_to_string(from.take(MAX_REASON_BYTES))?)),
            length => length as usize,
        };
        // `io::copy` would splice, and hold the pipe's lock while it waits. restic could then not be killed.
        while left > 0 {
            let part = &mut buffer[..left.min(BUFFER_BYTES)];
            from.read_exact(part)?;
            to.write_all(part)?;
            left -= part.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_that_is_cut_at_any_byte_fails() {
        let stream = b"\0\0\0\x04\0\0\0\0\0\0\0\x01a\0\0\0\0";
        for end in 0..stream.len() {
            assert!(copy_frames(&stream[..end], &mut io::sink()).is_err(), "{end}");
        }
        let mut file: Vec<u8> = Vec::new();
        copy_frames(&stream[..], &mut file).expect("complete");
        assert_eq!(file, b"\0\0\0\0a");
        let aborted = copy_frames(&b"\xff\xff\xff\xffno leader"[..], &mut io::sink());
        assert_eq!(aborted.expect_err("aborted").to_string(), "no leader");
    }
}
