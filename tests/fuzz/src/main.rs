//! The libFuzzer entry point. `FUZZ_TARGET` selects the target. `--names` lists the targets, and `--seeds
//! DIR` writes the target's seed corpus.

#![no_main]

use std::path::Path;
use std::sync::LazyLock;

use bulkhead_fuzz::{FuzzTarget, TARGETS};
use libfuzzer_sys::fuzz_target;

static TARGET: LazyLock<&'static FuzzTarget> = LazyLock::new(|| {
    let name = std::env::var("FUZZ_TARGET").unwrap_or_default();
    let target = TARGETS.iter().find(|target| target.name == name);
    target.unwrap_or_else(|| {
        let names: Vec<_> = TARGETS.iter().map(|target| target.name).collect();
        eprintln!("FUZZ_TARGET must be one of {}", names.join(", "));
        std::process::exit(3)
    })
});

fn begin() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["--names"] => TARGETS.iter().for_each(|target| println!("{}", target.name)),
        ["--seeds", directory] => {
            for (number, seed) in (TARGET.seeds)().iter().enumerate() {
                let path = Path::new(directory).join(format!("seed-{number}"));
                if let Err(error) = std::fs::write(&path, seed) {
                    eprintln!("could not write {}: {error}", path.display());
                    std::process::exit(3);
                }
            }
        }
        _ => return,
    }
    std::process::exit(0);
}

fuzz_target!(init: begin(), |bytes: &[u8]| (TARGET.run)(bytes));
