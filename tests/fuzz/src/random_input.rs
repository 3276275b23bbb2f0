//! Runs the fuzz targets on their seeds, on mutated seeds and on random bytes. `FUZZ_TARGET` selects the targets
//! whose names start with it, and `FUZZ_CASES` sets the number of inputs of each kind.

#![expect(clippy::disallowed_methods, reason = "the variables configure this test")]

use crate::{FuzzTarget, TARGETS};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use proptest::test_runner::{Config, TestRunner};

/// A change that turns a fuzz target's seed input into a new input.
#[derive(Clone, Debug)]
enum FuzzInputMutation {
    Change(Index, u8),
    Insert(Index, u8),
    Cut(Index, Index),
    Repeat(Index, Index),
}

fn any_mutation() -> impl Strategy<Value = FuzzInputMutation> {
    let any_index = any::<Index>;
    prop_oneof![
        4 => (any_index(), any::<u8>()).prop_map(|(at, byte)| FuzzInputMutation::Change(at, byte)),
        2 => (any_index(), any::<u8>()).prop_map(|(at, byte)| FuzzInputMutation::Insert(at, byte)),
        1 => (any_index(), any_index()).prop_map(|(from, to)| FuzzInputMutation::Cut(from, to)),
        1 => (any_index(), any_index()).prop_map(|(from, to)| FuzzInputMutation::Repeat(from, to)),
    ]
}

impl FuzzInputMutation {
    fn apply(&self, bytes: &mut Vec<u8>, text: bool) {
        let byte = |byte: u8| if text { byte & 0x7f } else { byte };
        let range = |from: &Index, to: &Index| {
            let (from, to) = (from.index(bytes.len() + 1), to.index(bytes.len() + 1));
            from.min(to)..from.max(to)
        };
        match self {
            Self::Change(at, to) if !bytes.is_empty() => {
                let at = at.index(bytes.len());
                bytes[at] = byte(*to);
            }
            Self::Change(..) => {}
            Self::Insert(at, new) => bytes.insert(at.index(bytes.len() + 1), byte(*new)),
            Self::Cut(from, to) => drop(bytes.drain(range(from, to))),
            Self::Repeat(from, to) => {
                let piece = bytes[range(from, to)].to_vec();
                bytes.extend(piece);
            }
        }
    }
}

fn exercise(target: &FuzzTarget) {
    let seeds = (target.seeds)();
    assert!(!seeds.is_empty(), "{} has no seeds", target.name);
    for seed in &seeds {
        (target.run)(seed);
    }
    let mut runner = TestRunner::new(Config {
        cases: std::env::var("FUZZ_CASES").map_or(target.cases, |cases| {
            cases.parse().expect("FUZZ_CASES is a number")
        }),
        failure_persistence: None,
        ..Config::default()
    });
    let mutated = (any::<Index>(), vec(any_mutation(), 1..8));
    let tried = runner.run(&mutated, |(which, mutations)| {
        let mut bytes = which.get(&seeds).clone();
        for damage in mutations {
            damage.apply(&mut bytes, target.text);
        }
        (target.run)(&bytes);
        Ok(())
    });
    tried.unwrap_or_else(|error| panic!("{}: {error}", target.name));
    let tried = runner.run(&vec(any::<u8>(), 0..600), |bytes| {
        (target.run)(&bytes);
        Ok(())
    });
    tried.unwrap_or_else(|error| panic!("{}: {error}", target.name));
}

#[test]
fn parsers_do_not_panic_on_random_or_mutated_input() {
    let prefix = std::env::var("FUZZ_TARGET").unwrap_or_default();
    for target in TARGETS.iter().filter(|target| target.name.starts_with(&prefix)) {
        exercise(target);
    }
}
