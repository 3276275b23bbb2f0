//! Skews the wall clock of one running process, without affecting the machine or other processes.
//!
//! Processes read the time through the vDSO, which the kernel maps into each of them (`vdso(7)`). This module
//! overwrites its functions in one process through `/proc/PID/mem`: the replacements make the system call and
//! add an offset to the wall clock. Monotonic time is unaffected, as with a real clock error. Newly executed
//! binaries have the correct time, and so does a direct system call that bypasses the vDSO.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::thread::yield_now;

use anyhow::{Context as _, bail, ensure};
use nix::sys::signal::Signal;
use object::read::elf::ElfFile64;
use object::{Endianness, Object as _, ObjectSymbol as _};

use crate::system::{mappings, send_signal};

/// Upper bound for the size of a vDSO.
const MAX_VDSO_BYTES: u64 = 1 << 20;
/// Maximum number of attempts to pause a process at a moment when no thread is running the vDSO functions
/// that will be patched.
const MAX_ATTEMPTS: usize = 1_000;

/// Offsets a process's wall clock by `offset` seconds; 0 restores it. Returns whether anything changed.
///
/// # Errors
/// Fails if the process has exited, belongs to another user, or runs on an unsupported architecture.
pub fn set(pid: u32, offset: i32) -> anyhow::Result<bool> {
    let wanted = patches(offset)?;
    let Some(Range { start, .. }) = vdso(pid)? else {
        return Ok(false); // no vDSO: the process is exiting, or is a kernel thread
    };
    let path = format!("/proc/{pid}/mem");
    let memory = File::options().read(true).write(true).open(&path);
    let memory = memory.with_context(|| format!("could not open {path}"))?;
    let mut differing = Vec::new();
    for patch in wanted {
        let mut present = vec![0; patch.code.len()];
        memory.read_exact_at(&mut present, start + patch.at)?;
        if present != patch.code {
            differing.push(patch);
        }
    }
    if differing.is_empty() {
        return Ok(false);
    }
    let _stopped = StoppedProcess::hold(pid, start, &differing)?;
    for patch in differing {
        memory
            .write_all_at(&patch.code, start + patch.at)
            .with_context(|| format!("could not write to {path}"))?;
    }
    Ok(true)
}

/// A guard that keeps a process paused while its vDSO is patched. No thread of the process is inside the
/// patched code. The process resumes when the guard is dropped.
struct StoppedProcess(u32);

impl StoppedProcess {
    fn hold(pid: u32, start: u64, patches: &[VdsoClockFunctionPatch]) -> anyhow::Result<Self> {
        let stopped = Self(pid);
        for _ in 0..MAX_ATTEMPTS {
            send_signal(pid, Signal::SIGSTOP);
            for _ in 0..MAX_ATTEMPTS {
                match any_thread_inside(pid, start, patches)? {
                    Some(false) => return Ok(stopped),
                    Some(true) => break,
                    None => yield_now(),
                }
            }
            send_signal(pid, Signal::SIGCONT);
            yield_now();
        }
        bail!("could not pause process {pid} at a moment when none of its threads was running vDSO code")
    }
}

impl Drop for StoppedProcess {
    fn drop(&mut self) {
        send_signal(self.0, Signal::SIGCONT);
    }
}

/// Returns whether a thread of the process is executing one of the vDSO functions in `patches`. Returns
/// `None` if a thread has not stopped yet. The program counter is the last field of `proc_pid_syscall(5)`.
fn any_thread_inside(
    pid: u32,
    start: u64,
    patches: &[VdsoClockFunctionPatch],
) -> anyhow::Result<Option<bool>> {
    let mut any = false;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
        let Ok(line) = fs::read_to_string(thread.path().join("syscall")) else {
            continue; // the thread has exited
        };
        let Some((_, at)) = line.trim().rsplit_once(" 0x") else {
            return Ok(None);
        };
        let at = u64::from_str_radix(at, 16).context("unknown format of /proc/PID/syscall")?;
        any |= patches
            .iter()
            .any(|patch| (start + patch.at..start + patch.at + patch.bytes).contains(&at));
    }
    Ok(Some(any))
}

/// Checks that clocks can be skewed on this machine.
///
/// # Errors
/// Returns the reason why clocks cannot be skewed.
pub fn check_supported() -> anyhow::Result<()> {
    patches(0).map(drop)
}

/// Returns the address range of a process's vDSO.
fn vdso(pid: u32) -> anyhow::Result<Option<Range<u64>>> {
    let all = mappings(pid).with_context(|| format!("could not read /proc/{pid}/maps"))?;
    Ok(all
        .into_iter()
        .find(|mapping| mapping.name == "[vdso]")
        .map(|mapping| mapping.range))
}

/// Returns the content of this process's own vDSO, which is the same for all processes and is never patched.
fn image() -> anyhow::Result<Vec<u8>> {
    let Range { start, end } = vdso(std::process::id())?.context("this kernel has no vDSO")?;
    ensure!(
        end - start <= MAX_VDSO_BYTES,
        "cannot skew the clock: this kernel's vDSO has an unsupported format"
    );
    let mut image = vec![0; usize::try_from(end - start)?];
    File::open("/proc/self/mem")?.read_exact_at(&mut image, start)?;
    Ok(image)
}

/// Returns the name and the x86-64 replacement code of each vDSO function that reads the wall clock. The
/// replacement makes the system call of the same name, which takes its arguments in the same registers. It
/// then adds `offset` to the seconds of the result.
fn replacements(offset: i32) -> [(&'static str, Vec<u8>); 3] {
    let [a, b, c, d] = offset.to_le_bytes();
    let clock_gettime = vec![
        0xb8, 0xe4, 0, 0, 0, // mov eax, SYS_clock_gettime
        0x0f, 0x05, // syscall
        0x85, 0xff, // test edi, edi (CLOCK_REALTIME)
        0x74, 0x05, // je the addition
        0x83, 0xff, 0x05, // cmp edi, CLOCK_REALTIME_COARSE
        0x75, 0x07, // jne the end
        0x48, 0x81, 0x06, a, b, c, d,    // add qword [rsi], offset
        0xc3, // ret
    ];
    let gettimeofday = vec![
        0xb8, 0x60, 0, 0, 0, // mov eax, SYS_gettimeofday
        0x0f, 0x05, // syscall
        0x48, 0x85, 0xff, // test rdi, rdi
        0x74, 0x07, // je the end
        0x48, 0x81, 0x07, a, b, c, d,    // add qword [rdi], offset
        0xc3, // ret
    ];
    let time = vec![
        0xb8, 0xc9, 0, 0, 0, // mov eax, SYS_time
        0x0f, 0x05, // syscall
        0x48, 0x05, a, b, c, d, // add rax, offset
        0x48, 0x85, 0xff, // test rdi, rdi
        0x74, 0x03, // je the end
        0x48, 0x89, 0x07, // mov [rdi], rax
        0xc3, // ret
    ];
    [
        ("__vdso_clock_gettime", clock_gettime),
        ("__vdso_gettimeofday", gettimeofday),
        ("__vdso_time", time),
    ]
}

/// A patch for one vDSO function: its offset in the vDSO, its length, and the code to write at its start.
struct VdsoClockFunctionPatch {
    at: u64,
    bytes: u64,
    code: Vec<u8>,
}

/// Returns the vDSO patches that shift the wall clock by `offset` seconds.
fn patches(offset: i32) -> anyhow::Result<Vec<VdsoClockFunctionPatch>> {
    if !cfg!(target_arch = "x86_64") {
        bail!("clock skew is supported only on x86-64");
    }
    let image = image()?;
    let file = ElfFile64::<Endianness>::parse(&*image).context("this kernel's vDSO cannot be read")?;
    let mut patches = Vec::new();
    for (name, code) in replacements(offset) {
        let symbol = file
            .dynamic_symbols()
            .find(|candidate| candidate.name() == Ok(name));
        let symbol = symbol
            .with_context(|| format!("cannot skew the clock: this kernel's vDSO has no function {name}"))?;
        ensure!(
            code.len() as u64 <= symbol.size(),
            "{name} of this kernel's vDSO is too short to be replaced"
        );
        let at = usize::try_from(symbol.address())?;
        let original = image.get(at..at + code.len());
        let original = original.context("this kernel's vDSO cannot be read")?.to_vec();
        patches.push(VdsoClockFunctionPatch {
            at: symbol.address(),
            bytes: symbol.size(),
            code: if offset == 0 { original } else { code },
        });
    }
    Ok(patches)
}

#[cfg(all(test, target_arch = "x86_64"))]
mod tests {
    use super::*;
    use crate::testing::ShellProcess;

    /// Checks that the wall clock of another process can be skewed and restored. The test reads the time with
    /// Bash and with `date`. Depending on its version, Bash may use any of the three patched vDSO functions.
    #[test]
    fn fault_injector_can_skew_and_restore_the_wall_clock_of_another_process() {
        let mut shell = ShellProcess::spawn("printf '%(%s)T\\n' -1");
        let pid = shell.pid();
        let mut difference =
            || shell.run_once().parse::<i64>().expect("seconds") - jiff::Timestamp::now().as_second();
        // The shell must be running before its memory is read, and a second may pass between the two
        // readings.
        assert!(difference().abs() <= 1);
        for offset in [3_600, -864_000, 8_640_000] {
            assert!(set(pid, offset).expect("set the clock offset"));
            assert!(
                !set(pid, offset).expect("set the clock offset"),
                "setting the same offset again changes nothing"
            );
            assert!((difference() - i64::from(offset)).abs() <= 1);
        }
        assert!(set(pid, 0).expect("set the clock offset"));
        assert!(difference().abs() <= 1);
    }
}
