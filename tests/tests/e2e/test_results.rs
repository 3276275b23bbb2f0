//! The results that `make test` derives from the output of a test binary.

use std::process::Command;

use bulkhead_tests::CommandOutput;

/// Tests of this binary: one that needs nothing, one that needs root and a tool, and one that is ignored.
const PASSES: &str = "test_results::suite_that_crashes_or_exits_with_an_error_has_failed";
const NEEDS_A_TOOL: &str = "mtls::traffic_is_tls_1_3_and_rpcs_are_limited_by_role";
const IGNORED: &str = "interop_image::image_built_by_a_third_party_tool_runs";

/// Returns the sorted lines `RESULT TEST` for the output and the exit code of a suite.
fn results(output: &str, exit_code: i32) -> Vec<String> {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/scripts/test-results.awk");
    let mut awk = Command::new("/usr/bin/awk");
    awk.args(["-v", &format!("status={exit_code}"), "-f", script]);
    let table = CommandOutput::run(&mut awk, output.as_bytes()).success();
    let rows = table.lines().map(|row| Vec::from_iter(row.split('\t')));
    let mut results = Vec::from_iter(rows.map(|cells| format!("{} {}", cells[0], cells[2])));
    results.sort();
    results
}

/// Runs the three tests without any tool in `PATH`, and returns their results.
fn results_without_tools(ci: &str) -> Vec<String> {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-c", r#"exec "$0" "$@" 2>&1"#])
        .arg(std::env::current_exe().expect("a test has a path"))
        .args(["--exact", PASSES, NEEDS_A_TOOL, IGNORED])
        .envs([("PATH", "/nonexistent"), ("CI", ci)]);
    let run = CommandOutput::run(&mut command, b"");
    results(&run.out, run.code)
}

#[test]
fn test_without_its_tool_is_skipped_and_fails_in_ci() {
    let (passed, ignored) = (format!("passed {PASSES}"), format!("skipped {IGNORED}"));
    assert_eq!(
        results_without_tools("false"),
        [passed.clone(), ignored.clone(), format!("skipped {NEEDS_A_TOOL}")]
    );
    assert_eq!(
        results_without_tools("true"),
        [format!("failed {NEEDS_A_TOOL}"), passed, ignored]
    );
}

#[test]
fn suite_that_crashes_or_exits_with_an_error_has_failed() {
    let summary = "test result: ok. 1 passed; 0 failed; 0 ignored; 0 measured";
    let complete = format!("running 1 test\ntest a ... output of a child\nok\n\n{summary}\n");
    assert_eq!(results(&complete, 0), ["passed a"]);
    assert_eq!(results(&complete, 1), ["failed (the suite)", "passed a"]);
    assert_eq!(results("error: no such file\n", 127), ["failed (the suite)"]);
    // Another test's report has torn the result from its name.
    let torn = "running 2 tests\ntest a ... skipped test b: needs root\nignored, slow\ntest b ... ok\n\
                test result: ok. 1 passed; 0 failed; 1 ignored; 0 measured\n";
    assert_eq!(results(torn, 0), ["skipped a", "skipped b"]);
    // The output names fewer tests than the harness has counted.
    assert_eq!(
        results(&format!("running 1 test\n{summary}\n"), 0),
        ["failed (the suite)"]
    );
    // A test hangs until the suite is killed.
    let killed = "running 2 tests\ntest a ... ok\ntest b has been running for over 60 seconds\n";
    assert_eq!(
        results(killed, 124),
        ["failed (the suite)", "failed b", "passed a"]
    );
}
