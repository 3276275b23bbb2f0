//! Benchmarks the two checkers on a long history of one register: `cargo bench -p bulkhead-chaos --bench
//! check`.

use std::time::Instant;

use bulkhead_chaos::check::{ClientOperation, OperationOutcome, ReadOrCompareAndSwap, linearize, order};

/// Number of operations in the history.
const OPERATIONS: u64 = 1_000_000;
/// Number of concurrent operations.
const CLIENTS: u64 = 8;

/// Returns a linearizable history of operations on one register. The operations take effect one at a time,
/// but their call-to-response intervals overlap.
fn history() -> Vec<ClientOperation> {
    let (mut value, mut index) = (None, 0);
    let operation = |number: u64| {
        let action = if number.is_multiple_of(3) {
            let action = ReadOrCompareAndSwap::Swap {
                from: value,
                to: number,
            };
            (value, index) = (Some(number), number);
            action
        } else {
            ReadOrCompareAndSwap::Read { value }
        };
        ClientOperation {
            called: 10 * number,
            returned: 10 * (number + CLIENTS),
            action,
            outcome: OperationOutcome::Done,
            index: Some(index),
        }
    };
    (0..OPERATIONS).map(operation).collect()
}

#[expect(clippy::disallowed_methods, reason = "it measures real time")]
fn now() -> Instant {
    Instant::now()
}

fn main() {
    let history = history();
    let start = now();
    let verdict = linearize::check(&history, usize::MAX);
    println!(
        "search:  {OPERATIONS} operations, {CLIENTS} concurrent: {:?} in {:.2} s",
        verdict,
        start.elapsed().as_secs_f64()
    );
    let start = now();
    let verdict = order::check(&history);
    println!(
        "indexes: {OPERATIONS} operations: {verdict:?} in {:.2} s",
        start.elapsed().as_secs_f64()
    );
}
