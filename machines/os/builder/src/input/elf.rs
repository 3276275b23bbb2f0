//! Reads the few facts that the builder needs from 64-bit little-endian ELF files.

use object::LittleEndian;
use object::elf::{DT_NEEDED, EM_X86_64, FileHeader64};
use object::read::elf::{FileHeader as _, ProgramHeader as _, SectionHeader as _};

/// What an executable or a library needs in order to run.
#[derive(Debug)]
pub(crate) struct ElfRequirements {
    pub(crate) is_x86_64: bool,
    /// The path of the dynamic linker.
    pub(crate) interpreter: Option<String>,
    /// The names of the shared libraries.
    pub(crate) libraries: Vec<String>,
}

pub(crate) fn is_elf(file: &[u8]) -> bool {
    file.starts_with(b"\x7fELF")
}

/// Returns the requirements of an executable or a library.
pub(crate) fn read_requirements(file: &[u8]) -> object::Result<ElfRequirements> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let header = FileHeader64::<LittleEndian>::parse(file)?;
    let endian = header.endian()?;
    let mut interpreter = None;
    for segment in header.program_headers(endian, file)? {
        interpreter = interpreter.or(segment.interpreter(endian, file)?.map(text));
    }
    let dynamic = header.sections(endian, file)?.dynamic_table(endian, file)?;
    let needed = dynamic.iter().filter(|entry| entry.tag == DT_NEEDED);
    let libraries = needed.map(|entry| dynamic.string(entry).map(text));
    Ok(ElfRequirements {
        is_x86_64: header.e_machine(endian) == EM_X86_64,
        interpreter,
        libraries: libraries.collect::<Result<_, _>>()?,
    })
}

/// Returns the `.modinfo` section of a kernel module, or `None` if the file is not a module.
pub(super) fn read_modinfo(file: &[u8]) -> Option<&[u8]> {
    let header = FileHeader64::<LittleEndian>::parse(file).ok()?;
    let endian = header.endian().ok()?;
    let sections = header.sections(endian, file).ok()?;
    let (_, section) = sections.section_by_name(endian, b".modinfo")?;
    section.data(endian, file).ok()
}
