//! Checks that a file is a statically linked binary. Reads only the ELF header and the program headers.

const EXECUTABLE: u16 = 2;
const SHARED: u16 = 3; // includes position-independent executables
const INTERPRETER: u32 = 3; // PT_INTERP: the binary needs a dynamic linker
const HEADER_BYTES: usize = 64;
const PROGRAM_HEADER_BYTES: usize = 56;

/// Returns the OCI architecture of a static 64-bit binary, or the reason why the file is not one.
pub(super) fn static_architecture(file: &[u8]) -> Result<&'static str, &'static str> {
    let too_short = "the file is too short to be an ELF binary";
    let header: &[u8; HEADER_BYTES] = file.first_chunk().ok_or(too_short)?;
    if header[..4] != *b"\x7fELF" {
        return Err("not an ELF file; a script needs its interpreter in the image");
    }
    if header[4..6] != [2, 1] {
        return Err("not a 64-bit little-endian binary");
    }
    let half = |at: usize| u16::from_le_bytes([header[at], header[at + 1]]);
    let word = |at: usize| u64::from_le_bytes(std::array::from_fn(|byte| header[at + byte]));
    if !matches!(half(16), EXECUTABLE | SHARED) || word(24) == 0 {
        return Err("the file is a library or an object file and has no entry point");
    }
    // System V ABI, `e_machine`.
    let architecture = match half(18) {
        62 => "amd64",
        183 => "arm64",
        _ => return Err("unsupported architecture; expected amd64 or arm64"),
    };
    if usize::from(half(54)) != PROGRAM_HEADER_BYTES {
        return Err("the binary's ELF program headers have an unknown size");
    }
    let start = usize::try_from(word(32)).ok();
    let headers = start.and_then(|start| file.get(start..)).unwrap_or_default();
    let mut headers = headers.chunks(PROGRAM_HEADER_BYTES);
    for _ in 0..half(56) {
        let kind = headers.next().and_then(|header| header.first_chunk());
        if u32::from_le_bytes(*kind.ok_or("the binary's ELF program headers lie outside the file")?)
            == INTERPRETER
        {
            return Err("the binary is dynamically linked and would not find its libraries in the image");
        }
    }
    Ok(architecture)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Returns a minimal ELF file with program headers of these kinds.
    pub(in crate::commands::image) fn elf_binary(kinds: &[u32]) -> Vec<u8> {
        let mut file = vec![0; HEADER_BYTES];
        file[..6].copy_from_slice(b"\x7fELF\x02\x01");
        file[16] = 2;
        file[18] = 62;
        file[24] = 1;
        file[32] = 64;
        file[54] = 56;
        file[56] = u8::try_from(kinds.len()).expect("the count fits in a byte");
        for kind in kinds {
            file.extend(kind.to_le_bytes());
            file.extend([0; PROGRAM_HEADER_BYTES - 4]);
        }
        file
    }

    #[test]
    fn image_pack_accepts_only_static_elf_binaries() {
        assert_eq!(static_architecture(&elf_binary(&[1, 1])), Ok("amd64"));
        let with = |at: usize, byte: u8| {
            let mut file = elf_binary(&[1]);
            file[at] = byte;
            file
        };
        for bad in [
            Vec::new(),
            b"#!/bin/sh\n".repeat(10),
            elf_binary(&[1, INTERPRETER]),
            with(4, 1),    // 32 bits
            with(16, 1),   // object file
            with(18, 3),   // i386
            with(24, 0),   // no entry
            with(39, 255), // headers far outside
            with(56, 9),   // more headers than the file holds
        ] {
            assert!(static_architecture(&bad).is_err());
        }
    }
}
