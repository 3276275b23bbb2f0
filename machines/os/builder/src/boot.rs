//! The parts that make an image bootable: the kernel, its command line, the unified kernel image and the disk.

mod disk;
mod pe;
mod sign;

use bulkhead_os_protocol::system::{CONSOLE_PARAMETERS, DEFAULT_MODULES, HARDENING_PARAMETERS};
use bulkhead_proto::Digest;

use self::pe::PeImage;
use crate::definition::{KernelDefinition, SecureBootKey};
use crate::error::{BuildError, BuildProblem};
use crate::input::kernel::KernelPackage;
use crate::input::package::Package;
use crate::input::pinned::PinnedFile;
use crate::root::assemble::RootAssembler;

const STUB_PATH: &str = "/usr/lib/systemd/boot/efi/linuxx64.efi.stub";
/// The kernel truncates a longer command line on x86.
const MAX_CMDLINE_BYTES: usize = 2047;
/// The number of sections that [`BootContent::sections`] returns.
const SECTION_COUNT: usize = 4;

/// The checked content of a [`KernelDefinition`].
#[derive(Debug)]
pub(crate) struct BootInputs {
    pub(crate) kernel: Vec<u8>,
    pub(crate) cmdline: String,
    stub: Vec<u8>,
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
            build_cmdline(&definition.parameters),
        ) {
            (Ok(kernel), Ok(stub), Ok(cmdline)) => Ok(Self {
                kernel,
                cmdline,
                stub,
                secure_boot: definition.secure_boot,
            }),
            (kernel, stub, cmdline) => {
                let problems = kernel.err().into_iter().flatten();
                Err(problems.chain(stub.err()).chain(cmdline.err()).collect())
            }
        }
    }

    /// Returns the content of `disk.img`.
    pub(crate) fn build_disk(&self, content: &BootContent<'_>) -> Result<Vec<u8>, BuildError> {
        let stub = PeImage::parse(&self.stub).expect("`read_stub` has parsed the stub");
        let mut executable = stub.with_sections(&content.sections(&content.os_release()))?;
        if let Some(key) = &self.secure_boot {
            executable = sign::sign(&executable, key).map_err(BuildError::Sign)?;
        }
        Ok(disk::write(&executable, content.digest)?)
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

/// Checks that `disk` is exactly the disk that the builder writes around a unified kernel image with this content.
///
/// The stub and the signature are not checked. Writing the disk again avoids parsing an untrusted file system.
pub(crate) fn verify_disk(disk: &[u8], content: &BootContent<'_>) -> Result<(), &'static str> {
    let executable = disk::find_executable(disk).and_then(PeImage::parse);
    let executable = executable.ok_or("it has no unified kernel image")?;
    let os_release = content.os_release();
    let sections = content.sections(&os_release);
    if !sections
        .into_iter()
        .all(|(name, bytes)| executable.section(name) == Some(bytes))
    {
        return Err("its unified kernel image has another kernel, initramfs or command line");
    }
    if !disk::write(executable.bytes(), content.digest).is_ok_and(|rebuilt| rebuilt == disk) {
        return Err("its partition table or file system has been modified");
    }
    Ok(())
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
    let modules = found.select_modules(&names).map_err(|errors| {
        let hint = "check 'kernel.modules'; 'dpkg-deb --contents' lists the modules of the package";
        Vec::from_iter(
            errors
                .iter()
                .map(|error| BuildProblem::new(Some(part), error, hint)),
        )
    })?;
    root.add_modules(part, modules);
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
    // The kernel treats `-` and `_` in a name as the same.
    let name = |parameter: &str| parameter.split('=').next().unwrap_or_default().replace('-', "_");
    for parameter in extra {
        if !parameter
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'"')
        {
            return Err(problem(format!(
                "the kernel parameter '{parameter}' has a quote or is not ASCII"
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
    let fixed = HARDENING_PARAMETERS.iter().chain(CONSOLE_PARAMETERS).copied();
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
        for parameter in [
            "lockdown=none",
            "init-on-free=0",
            "\"pti=off\"",
            &"a".repeat(MAX_CMDLINE_BYTES),
        ] {
            assert!(cmdline(parameter).is_err(), "{parameter}");
        }
    }
}
