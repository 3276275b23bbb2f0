//! Runs all quick attacks against a dedicated cluster.

use std::process::Command;

use bulkhead_tests::{CommandOutput, TestResourceReservation, bin_dir, has_root};

#[test]
fn every_simulated_attack_is_rejected_with_its_expected_error() {
    if !has_root() {
        return;
    }
    let place = TestResourceReservation::acquire();
    let mut attacker = Command::new(bin_dir().join("bulkhead-sim"));
    attacker.args(["attack", "--quick", "--subnet", place.network()]);
    attacker.arg("--dir").arg(place.directory());
    let attacked = CommandOutput::run(&mut attacker, b"");
    // `make test` shows only the start of the message.
    let failed = Vec::from_iter(attacked.out.lines().filter(|row| !row.contains("blocked: ")));
    assert_eq!(
        attacked.code,
        0,
        "\n{}\n{}\n{}",
        failed.join("\n"),
        attacked.err,
        attacked.describe()
    );
    let left: Vec<_> = std::fs::read_dir(place.directory()).expect("ours").collect();
    assert!(left.is_empty(), "leaked files: {left:?}");
}
