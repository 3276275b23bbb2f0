//! An HTTP/2 server whose responses never end, for tests of clients that do not read.
//!
//! It decodes no headers, and sends as much as flow control allows (RFC 9113).

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};

const PREFACE_BYTES: usize = 24;
const MAX_FRAME_BYTES: usize = 16_384;
const DEFAULT_WINDOW: usize = 65_535;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const INITIAL_WINDOW_SETTING: [u8; 2] = [0, 4];
/// The HPACK encoding of `:status: 200`.
const STATUS_OK: u8 = 0x88;

/// Serves port 80 until the process is killed.
pub fn run_server() {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 80)).expect("the port is free");
    for client in listener.incoming().flatten() {
        std::thread::spawn(move || serve(&client));
    }
}

fn serve(mut client: &TcpStream) -> io::Result<()> {
    client.read_exact(&mut [0; PREFACE_BYTES])?;
    write_frame(client, SETTINGS, 0, 0, &[])?;
    let (mut connection_window, mut initial_window) = (DEFAULT_WINDOW, DEFAULT_WINDOW);
    let mut stream_windows = BTreeMap::new();
    loop {
        let mut head = [0; 9];
        client.read_exact(&mut head)?;
        let mut payload = vec![0; number(&head[..3])];
        client.read_exact(&mut payload)?;
        let stream = number(&head[5..]);
        match (head[3], head[4]) {
            (SETTINGS, 0) => {
                let window = payload
                    .chunks(6)
                    .find_map(|one| one.strip_prefix(&INITIAL_WINDOW_SETTING));
                initial_window = window.map_or(initial_window, number);
                write_frame(client, SETTINGS, ACK, 0, &[])?;
            }
            (HEADERS, _) => {
                stream_windows.insert(stream, initial_window);
                write_frame(client, HEADERS, END_HEADERS, stream, &[STATUS_OK])?;
            }
            (RST_STREAM, _) => stream_windows.retain(|open, _| *open != stream),
            (WINDOW_UPDATE, _) if stream == 0 => connection_window += number(&payload),
            (WINDOW_UPDATE, _) => {
                stream_windows
                    .entry(stream)
                    .and_modify(|window| *window += number(&payload));
            }
            _ => {}
        }
        for (stream, window) in &mut stream_windows {
            while let length @ 1.. = MAX_FRAME_BYTES.min(*window).min(connection_window) {
                write_frame(client, DATA, 0, *stream, &vec![0; length])?;
                *window -= length;
                connection_window -= length;
            }
        }
    }
}

/// Decodes a big-endian number.
fn number(bytes: &[u8]) -> usize {
    bytes
        .iter()
        .fold(0, |number, byte| (number << 8) | usize::from(*byte))
}

fn write_frame(mut client: &TcpStream, kind: u8, flags: u8, stream: usize, payload: &[u8]) -> io::Result<()> {
    let [length, stream] = [payload.len(), stream].map(|number| (number as u64).to_be_bytes());
    client.write_all(&[&length[5..], &[kind, flags], &stream[4..], payload].concat())
}
