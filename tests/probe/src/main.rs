//! `bulkhead-probe`: a test workload that reports what it sees and attempts forbidden operations.
//!
//! It is one static binary, so it runs in an otherwise empty image. The sandbox tests use its JSON output,
//! and the demo uses its web server.

#![allow(
    clippy::disallowed_methods,
    reason = "a standalone workload: no simulation drives its clock or environment"
)]

mod call;
mod calls;
mod container;
mod download;
mod idle;
mod inspect;
mod json;
mod keep;
mod ledger;
mod lenient;
mod serve;
mod setuid;
mod sha256;

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

const USAGE: &str = "usage: bulkhead-probe serve [--port N | --dual-stack] | accept | download | lenient | call NAME:PORT[/PATH]... | inspect | syscalls | env | copy | show PATH... | fail PATH | exit CODE | crash |
       keep DIR [WORD] | deep DIR LEVELS | dial ABSTRACT-SOCKET | sleep [SECONDS] | hog-memory | fork-bomb [SECONDS] | log LINES | lines LENGTH COUNT | reopen | ignore-term |
       threads COUNT | replace-directory PATH | hold-memory MIB | load MIB | leak PATH | tamper PATH... | chown ID PATH | setuid DIR | hog-disk DIR
       grow PATH KIB | ledger-store FILE | ledger-web NAME:PORT FLAW | stdin | reopen-terminal | reopen-as-user | run-copy PATH | cat PATH...";

fn main() {
    // Record the inherited descriptors before opening anything else.
    let descriptors = inspect::open_descriptors();
    let arguments: Vec<String> = std::env::args().collect();
    let number = |at: usize, default: u64| arguments.get(at).and_then(|n| n.parse().ok()).unwrap_or(default);
    let text = |at: usize| arguments.get(at).cloned().unwrap_or_default();
    match arguments.get(1).map(String::as_str) {
        Some("serve") => {
            let port = if arguments.get(2).is_some_and(|flag| flag == "--port") {
                number(3, 80)
            } else {
                80
            };
            let address = match text(2).as_str() {
                "--dual-stack" => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
                _ => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            };
            serve::serve(
                address,
                u16::try_from(port).expect("a port is at most 65535"),
                &descriptors,
            );
        }
        Some("call") => arguments[2..]
            .iter()
            .for_each(|target| println!("{target} {}", call::call("GET", target))),
        Some("accept") => idle::run_server(),
        Some("download") => download::run_server(),
        Some("lenient") => lenient::run_server(),
        Some("inspect") => println!("{}", inspect::inspect(&descriptors)),
        Some("syscalls") => println!("{}", calls::attempt_all()),
        Some("env") => {
            for (name, value) in std::env::vars() {
                println!("{name}={value}");
            }
        }
        Some("copy") => {
            std::io::copy(&mut std::io::stdin(), &mut std::io::stdout()).expect("stdout is writable");
        }
        Some("show") => arguments[2..]
            .iter()
            .for_each(|path| println!("{}", keep::file(Path::new(path)))),
        Some("fail") => {
            println!("{}", keep::file(Path::new(&text(2))));
            std::process::exit(1)
        }
        Some("exit") => std::process::exit(i32::try_from(number(2, 0)).unwrap_or(1)),
        Some("crash") => {
            // PID 1 of a namespace ignores signals that it sends itself, but not CPU faults.
            // SAFETY: none. The invalid access is deliberate, to crash the process.
            unsafe { std::ptr::null_mut::<u8>().write_volatile(1) }
        }
        Some("keep") => keep::keep(Path::new(&text(2)), &text(3)),
        Some("count") => {
            let (directory, mebibytes) = (text(2), number(3, 1));
            std::thread::spawn(move || keep::count(Path::new(&directory), mebibytes));
            serve::serve(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 80, &descriptors);
        }
        Some("ledger-store") => ledger::run_store(Path::new(&text(2))),
        Some("ledger-web") => ledger::run_web(&text(2), &text(3)),
        Some("fill") => keep::fill(Path::new(&text(2))),
        Some("deep") => keep::deep(Path::new(&text(2)), number(3, 1)),
        Some("dial") => println!("{}", call::dial(&text(2))),
        Some("sleep") => std::thread::sleep(Duration::from_secs(number(2, 3_600))),
        Some("ignore-term") => {
            // As PID 1 of its namespace, a process without a handler ignores SIGTERM.
            println!("ready");
            std::thread::sleep(Duration::from_secs(3_600));
        }
        Some("threads") => run_threads(number(2, 1)),
        Some("replace-directory") => replace_directory(Path::new(&text(2))),
        Some("tamper") => arguments[2..]
            .iter()
            .for_each(|path| println!("{}", keep::tamper(path))),
        Some("chown") => {
            let id = u32::try_from(number(2, 0)).ok();
            std::os::unix::fs::chown(text(3), id, id).expect("change the owner");
        }
        Some("stdin") => container::describe_stdin(),
        Some("reopen-terminal") => container::reopen_terminal(),
        Some("reopen-as-user") => container::reopen_as_user(),
        Some("run-copy") => container::run_copy(&text(2)),
        Some("cat") => container::print_files(&arguments[2..]),
        Some("setuid") => setuid::attempt_all(Path::new(&text(2))),
        Some("hog-disk") => keep::hog_disk(Path::new(&text(2))),
        Some("grow") => keep::grow(Path::new(&text(2)), number(3, 1)),
        Some("hog-memory") => hog_memory(),
        Some("hold-memory") => hold_memory(number(2, 1)),
        Some("load") => generate_load(number(2, 1)),
        Some("leak") => leak_to_file(Path::new(&text(2))),
        Some("fork-bomb") => calls::fork_bomb(Duration::from_secs(number(2, 0))),
        Some("log") => {
            for line in 0..number(2, 10) {
                println!("line {line}");
            }
        }
        Some("lines") => {
            let line = "x".repeat(usize::try_from(number(2, 80)).unwrap_or(80));
            for _ in 0..number(3, 1) {
                println!("{line}");
            }
        }
        Some("reopen") => {
            let mut again = std::fs::File::options()
                .write(true)
                .open("/dev/stdout")
                .expect("open /dev/stdout");
            writeln!(again, "reopened").expect("write to /dev/stdout");
            let mut again = std::fs::File::options()
                .write(true)
                .open("/dev/stderr")
                .expect("open /dev/stderr");
            writeln!(again, "reopened too").expect("write to /dev/stderr");
        }
        _ => {
            eprintln!("{USAGE}");
            std::process::exit(2)
        }
    }
}

/// Starts `count` threads and waits for them.
fn run_threads(count: u64) {
    let threads: Vec<_> = (0..count).map(|_| std::thread::spawn(|| ())).collect();
    for thread in threads {
        thread.join().expect("an empty thread does not panic");
    }
    println!("process {} ran {count} threads", std::process::id());
}

/// Removes a directory recursively, creates it again and prints the number of its entries.
fn replace_directory(path: &Path) {
    std::fs::remove_dir_all(path).expect("remove the directory");
    std::fs::create_dir(path).expect("create the directory");
    let entries = std::fs::read_dir(path).expect("list the directory");
    println!("{} entries", entries.count());
}

/// Allocates and touches memory, and keeps it.
fn hold_memory(mebibytes: u64) {
    let held = vec![1_u8; usize::try_from(mebibytes << 20).expect("a 64-bit target")];
    std::hint::black_box(&held);
    println!("allocated");
    std::thread::sleep(Duration::from_secs(3_600));
}

/// Holds memory, and keeps one CPU busy until the process is killed.
fn generate_load(mebibytes: u64) {
    std::thread::spawn(move || hold_memory(mebibytes));
    loop {
        std::hint::spin_loop();
    }
}

/// Slowly appends to a file until the process is killed. On a tmpfs, that uses memory that belongs to no process.
fn leak_to_file(path: &Path) {
    let mut file = std::fs::File::create(path).expect("create the file");
    let chunk = vec![1; 512 << 10];
    loop {
        file.write_all(&chunk).expect("write to the file");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Allocates and touches memory until the process is killed.
fn hog_memory() {
    println!("taking memory");
    let mut held: Vec<Vec<u8>> = Vec::new();
    loop {
        held.push(vec![1; 4 << 20]);
        std::hint::black_box(&held);
    }
}
