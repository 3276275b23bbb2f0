//! Reads the archive inside a blob: decompresses it, limits its size, and optionally hashes it.

use std::io::{self, BufReader, Read};

use sha2::{Digest as _, Sha256};

use crate::{DigestComputationMode, LayerCompression, LayerError};

/// Base-2 logarithm of the maximum zstd window size: 128 MiB, which decoders should support (RFC 8878, section 3.1.1.1.2).
const ZSTD_WINDOW_LOG: u32 = 27;
/// The read buffer size, which avoids one system call per header.
const BUFFER_BYTES: usize = 64 << 10;

pub(crate) struct DecompressedArchive<'a> {
    reader: BufReader<Box<dyn Read + 'a>>,
    hash: Option<Sha256>,
    left: u64,
}

impl std::fmt::Debug for DecompressedArchive<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DecompressedArchive")
            .field("left", &self.left)
            .finish_non_exhaustive()
    }
}

impl<'a> DecompressedArchive<'a> {
    pub(crate) fn open(
        blob: impl Read + 'a,
        compression: LayerCompression,
        hash: DigestComputationMode,
        max_bytes: u64,
    ) -> Result<Self, LayerError> {
        let archive: Box<dyn Read + 'a> = match compression {
            LayerCompression::None => Box::new(blob),
            LayerCompression::Gzip => Box::new(flate2::read::MultiGzDecoder::new(blob)),
            LayerCompression::Zstd => {
                let mut decoder = zstd::Decoder::new(blob)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG)?;
                Box::new(decoder)
            }
        };
        Ok(DecompressedArchive {
            reader: BufReader::with_capacity(BUFFER_BYTES, archive),
            hash: (hash == DigestComputationMode::Sha256).then(Sha256::new),
            left: max_bytes,
        })
    }

    /// Returns the digest of everything read so far.
    pub(crate) fn digest(self) -> Option<String> {
        Some(format!("{:x}", self.hash?.finalize()))
    }
}

impl Read for DecompressedArchive<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.reader.read(buffer)?;
        let left = self.left.checked_sub(read as u64);
        self.left = left
            .ok_or_else(|| io::Error::other("the uncompressed archive exceeds the size limit of a layer"))?;
        if let Some(hash) = &mut self.hash {
            hash.update(&buffer[..read]);
        }
        Ok(read)
    }
}
