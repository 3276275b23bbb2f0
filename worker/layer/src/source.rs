//! The archive inside a blob: decompressed, bounded, and hashed where that is asked for.

use std::io::{self, BufReader, Read};

use sha2::{Digest as _, Sha256};

use crate::{Compression, Hash, LayerError};

/// 128 MiB, what the format asks decoders to support (RFC 8878, section 3.1.1.1.2).
const ZSTD_WINDOW_LOG: u32 = 27;
/// Read ahead, so that headers do not take a system call each.
const BUFFER_BYTES: usize = 64 << 10;

pub(crate) struct Source<'a> {
    reader: BufReader<Box<dyn Read + 'a>>,
    hash: Option<Sha256>,
    left: u64,
}

impl std::fmt::Debug for Source<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Source")
            .field("left", &self.left)
            .finish_non_exhaustive()
    }
}

impl<'a> Source<'a> {
    pub(crate) fn open(
        blob: impl Read + 'a,
        compression: Compression,
        hash: Hash,
        most: u64,
    ) -> Result<Self, LayerError> {
        let archive: Box<dyn Read + 'a> = match compression {
            Compression::None => Box::new(blob),
            Compression::Gzip => Box::new(flate2::read::MultiGzDecoder::new(blob)),
            Compression::Zstd => {
                let mut decoder = zstd::Decoder::new(blob)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG)?;
                Box::new(decoder)
            }
        };
        Ok(Source {
            reader: BufReader::with_capacity(BUFFER_BYTES, archive),
            hash: (hash == Hash::Sha256).then(Sha256::new),
            left: most,
        })
    }

    /// The digest of all that was read.
    pub(crate) fn digest(self) -> Option<String> {
        Some(format!("{:x}", self.hash?.finalize()))
    }
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.reader.read(buffer)?;
        let left = self.left.checked_sub(read as u64);
        self.left = left.ok_or_else(|| io::Error::other("it grows beyond what a layer may be"))?;
        if let Some(hash) = &mut self.hash {
            hash.update(&buffer[..read]);
        }
        Ok(read)
    }
}
