//! The parts that make an image bootable: the kernel, its command line, the unified kernel image and the disk.

pub(crate) mod authenticode;
mod bios;
mod disk;
pub(crate) mod modules;
mod pe;
mod sign;

use std::io;

use bulkhead_os_protocol::system::HARDENING_PARAMETERS;
use bulkhead_proto::Digest;

use self::authenticode::SecureBootSigner;
use self::bios::GrubParts;
use self::modules::{DEFAULT_DRIVERS, DEFAULT_MODULES};
use self::pe::PeImage;
use crate::definition::{KernelDefinition, SecureBootKey};
use crate::error::{BuildError, BuildProblem};
use crate::input::kernel::KernelPackage;
use crate::input::package::Package;
use crate::input::pinned::PinnedFile;
use crate::root::assemble::RootAssembler;

const STUB_PATH: &str = "/usr/lib/systemd/boot/efi/linuxx64.efi.stub";
/// The kernel parameters that init does not check.
const PLATFORM_PARAMETERS: &[&str] = &[
    // On a busy hypervisor, the kernel's test of its timer can fail and cause a panic.
    "no_timer_check",
    // The kernel writes to both consoles. The last one becomes init's standard output.
    "console=tty0",
    "console=ttyS0",
    "quiet",
];
/// The kernel truncates its command line at 2,047 bytes on x86, and the BIOS loader adds a parameter.
const MAX_CMDLINE_BYTES: usize = 2000;
/// The number of sections that [`BootContent::sections`] returns.
const SECTION_COUNT: usize = 4;

/// The checked content of a [`KernelDefinition`].
#[derive(Debug)]
pub(crate) struct BootInputs {
    pub(crate) kernel: Vec<u8>,
    pub(crate) cmdline: String,
    pub(crate) stub: Vec<u8>,
    grub: Option<GrubParts>,
    secure_boot: Option<SecureBootKey>,
}

impl BootInputs {
    /// Reads the packages, and adds the kernel modules to `root`.
    pub(crate) fn read(
        definition: KernelDefinition,
        root: &mut RootAssembler,
    ) -> Result<Self, Vec<BuildProblem>> {
        let kernel = read_kernel(&definition, root);
        match (
            kernel,
            read_stub(&definition.stub_package),
            definition.bios_loader_package.as_ref().map(read_grub).transpose(),
            build_cmdline(&definition.parameters),
        ) {
            (Ok(kernel), Ok(stub), Ok(grub), Ok(cmdline)) => Ok(Self {
                kernel,
                cmdline,
                stub,
                grub,
                secure_boot: definition.secure_boot,
            }),
            (kernel, stub, grub, cmdline) => {
                let problems = kernel.err().into_iter().flatten();
                Err(problems
                    .chain(stub.err())
                    .chain(grub.err())
                    .chain(cmdline.err())
                    .collect())
            }
        }
    }

    /// Returns zeros of the size of the BIOS loader, if the image has one.
    pub(crate) fn bios_loader_placeholder(&self) -> Option<Vec<u8>> {
        self.grub.as_ref().map(|_| vec![0; disk::BIOS_LOADER_BYTES])
    }

    /// Returns the BIOS loader, if the image has one. It depends on the sizes in `content`, but not on the digest.
    pub(crate) fn build_bios_loader(&self, content: &BootContent<'_>) -> io::Result<Option<Vec<u8>>> {
        let Some(grub) = &self.grub else {
            return Ok(None);
        };
        let executable = content.link(&self.stub)?;
        let range = |name| {
            let range = PeImage::parse(&executable).and_then(|image| image.section_range(name));
            range.ok_or_else(|| io::Error::other("the EFI stub is malformed"))
        };
        grub.build_loader(range(".linux")?, range(".initrd")?, content.cmdline)
            .map(Some)
    }

    /// Returns the content of `disk.img`.
    pub(crate) fn build_disk(
        &self,
        content: &BootContent<'_>,
        bios_loader: Option<&[u8]>,
    ) -> Result<Vec<u8>, BuildError> {
        let mut executable = content.link(&self.stub)?;
        if let Some(key) = &self.secure_boot {
            executable = sign::sign(&executable, key).map_err(BuildError::Sign)?;
        }
        Ok(disk::write(&executable, bios_loader, content.digest)?)
    }
}

/// The content of an image's unified kernel image, without the stub.
#[derive(Debug)]
pub(crate) struct BootContent<'a> {
    pub(crate) name: &'a str,
    pub(crate) digest: Digest,
    pub(crate) kernel: &'a [u8],
    /// The initramfs, including the archive with the descriptor.
    pub(crate) initramfs: &'a [u8],
    pub(crate) cmdline: &'a str,
}

impl BootContent<'_> {
    /// Returns the unsigned unified kernel image.
    fn link(&self, stub: &[u8]) -> io::Result<Vec<u8>> {
        let stub = PeImage::parse(stub).filter(|stub| stub.has_room_for(SECTION_COUNT));
        let stub = stub.ok_or_else(|| io::Error::other("the EFI stub is malformed"))?;
        stub.with_sections(&self.sections(&self.os_release()))
    }

    fn os_release(&self) -> String {
        let (name, version) = (self.name, self.digest.hex());
        format!("ID=bulkhead\nNAME=Bulkhead\nIMAGE_ID={name}\nIMAGE_VERSION={version}\n")
    }

    /// Returns the sections that systemd-stub(7) boots from.
    fn sections<'a>(&'a self, os_release: &'a str) -> [(&'static str, &'a [u8]); SECTION_COUNT] {
        [
            (".osrel", os_release.as_bytes()),
            (".cmdline", self.cmdline.as_bytes()),
            (".initrd", self.initramfs),
            (".linux", self.kernel),
        ]
    }
}

/// Checks that `disk` is exactly the disk that the builder writes from these parts, and returns its signer, if any.
///
/// Writing the disk again avoids parsing an untrusted file system. An image of release 0.1.0 has no `stub` to compare.
pub(crate) fn verify_disk(
    disk: &[u8],
    content: &BootContent<'_>,
    stub: Option<&[u8]>,
    bios_loader: Option<&[u8]>,
) -> Result<Option<SecureBootSigner>, &'static str> {
    let executable = disk::find_executable(disk, bios_loader).and_then(PeImage::parse);
    let executable = executable.ok_or("it has no unified kernel image")?;
    let os_release = content.os_release();
    let sections = content.sections(&os_release);
    if !sections
        .into_iter()
        .all(|(name, bytes)| executable.section(name) == Some(bytes))
    {
        return Err("its unified kernel image has another kernel, initramfs or command line");
    }
    if stub.is_some_and(|stub| content.link(stub).ok() != Some(executable.to_unsigned())) {
        return Err("its EFI stub has been modified");
    }
    if !disk::write(executable.bytes(), bios_loader, content.digest).is_ok_and(|rebuilt| rebuilt == disk) {
        return Err("its partition table, file system or BIOS loader has been modified");
    }
    let verify = || authenticode::verify(&executable).ok_or("its Secure Boot signature does not verify");
    executable.is_signed().then(verify).transpose()
}

fn read_kernel(
    definition: &KernelDefinition,
    root: &mut RootAssembler,
) -> Result<Vec<u8>, Vec<BuildProblem>> {
    let part = definition.package.path();
    let hint = "use Debian's linux-image package of the 6.12 cloud kernel";
    let package = read_package(&definition.package, hint).map_err(|problem| vec![problem])?;
    let found =
        KernelPackage::find(&package).map_err(|error| vec![BuildProblem::new(Some(part), error, hint)])?;
    let extra = definition.modules.iter().map(String::as_str);
    let names = Vec::from_iter(DEFAULT_MODULES.iter().copied().chain(extra));
    let select = |names: &[&str]| {
        found.select_modules(names).map_err(|errors| {
            let hint = "check 'kernel.modules'; 'dpkg-deb --contents' lists the modules of the package";
            Vec::from_iter(
                errors
                    .iter()
                    .map(|error| BuildProblem::new(Some(part), error, hint)),
            )
        })
    };
    root.add_modules(part, select(&names)?, None);
    for names in DEFAULT_DRIVERS {
        root.add_modules(part, select(names)?, found.aliases(names[0]));
    }
    Ok(found.kernel.to_vec())
}

fn read_stub(source: &PinnedFile) -> Result<Vec<u8>, BuildProblem> {
    let hint = "use Debian's systemd-boot-efi package for amd64";
    let problem = |reason: String| BuildProblem::new(Some(source.path()), reason, hint);
    let package = read_package(source, hint)?;
    let stub = package
        .file(STUB_PATH)
        .ok_or_else(|| problem(format!("the package has no file {STUB_PATH}")))?;
    if !PeImage::parse(&stub.contents).is_some_and(|stub| stub.has_room_for(SECTION_COUNT)) {
        return Err(problem(format!(
            "{STUB_PATH} is not a PE32+ file with room for more sections"
        )));
    }
    Ok(stub.contents.clone())
}

fn read_grub(source: &PinnedFile) -> Result<GrubParts, BuildProblem> {
    let hint = "use Debian's grub-pc-bin package";
    GrubParts::find(&read_package(source, hint)?)
        .map_err(|reason| BuildProblem::new(Some(source.path()), reason, hint))
}

fn read_package(source: &PinnedFile, hint: &'static str) -> Result<Package, BuildProblem> {
    Package::read(source.bytes()).map_err(|error| {
        BuildProblem::new(
            Some(source.path()),
            format!("cannot read the package: {error}"),
            hint,
        )
    })
}

/// Returns the hardened command line, followed by `extra`.
fn build_cmdline(extra: &[String]) -> Result<String, BuildProblem> {
    let problem = |reason: String| BuildProblem::new(None, reason, "correct 'kernel.cmdline'");
    // The kernel treats `-` and `_` in a name as the same, and has other spellings for some settings.
    let name = |parameter: &str| {
        let name = parameter.split('=').next().unwrap_or_default().replace('-', "_");
        match name.as_str() {
            "nopti" => "pti".to_owned(),
            "mitigations" if parameter.ends_with("=off") => "pti".to_owned(),
            "slab_merge" | "slub_merge" => "slab_nomerge".to_owned(),
            _ => name,
        }
    };
    for parameter in extra {
        if !parameter
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && !b"\"'\\".contains(&byte))
        {
            return Err(problem(format!(
                "the kernel parameter '{parameter}' has a quote or a backslash, or is not ASCII"
            )));
        }
        if let Some(fixed) = HARDENING_PARAMETERS
            .iter()
            .find(|fixed| name(fixed) == name(parameter))
        {
            return Err(problem(format!(
                "the kernel parameter '{parameter}' would override '{fixed}'"
            )));
        }
    }
    let fixed = HARDENING_PARAMETERS.iter().chain(PLATFORM_PARAMETERS).copied();
    let cmdline = Vec::from_iter(fixed.chain(extra.iter().map(String::as_str))).join(" ");
    if cmdline.len() > MAX_CMDLINE_BYTES {
        return Err(problem(format!(
            "the kernel command line is longer than {MAX_CMDLINE_BYTES} bytes"
        )));
    }
    Ok(cmdline)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_parameter_that_overrides_the_hardening_is_rejected() {
        let cmdline = |parameter: &str| build_cmdline(&[parameter.to_owned()]);
        assert!(cmdline("console=tty0").is_ok_and(|line| line.ends_with(" quiet console=tty0")));
        assert!(cmdline("mitigations=auto,nosmt").is_ok());
        for parameter in [
            "lockdown=none",
            "init-on-free=0",
            "nopti",
            "mitigations=off",
            "slab-merge",
            "a'b",
            "\"pti=off\"",
            &"a".repeat(MAX_CMDLINE_BYTES),
        ] {
            assert!(cmdline(parameter).is_err(), "{parameter}");
        }
    }
}
