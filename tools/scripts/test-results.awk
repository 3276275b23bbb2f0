# Reads the output of Rust test binaries, and prints one line for each test: RESULT, SUITE, TEST and REASON, separated by tabs.
# RESULT is passed, failed or skipped. The variable `suite` names the suite, and `status` is its exit code.
#
# Tests and their child processes write to the same stream as the harness, so a result can be torn from its test's name. The
# results are therefore taken from the list of failures and from the reports of tests/requirements, and compared with the
# harness's totals. If they differ, or if the exit code has no explanation, the suite itself is a failed entry.

function report(result, test, reason) { printf "%s\t%s\t%s\t%s\n", result, suite, test, reason }

function finish_binary(is_complete,    at, test) {
    for (at = 1; at <= count; at++) {
        test = tests[at]
        if (test in failed) { report("failed", test, ""); failures++ }
        else if (test in skipped) report("skipped", test, skipped[test])
        else if (is_complete || test in passed) report("passed", test, "")
        else { report("failed", test, "did not finish"); failures++ }
    }
    count = ignored = 0
    current = ""
    split("", seen); split("", passed); split("", failed); split("", skipped)
}

function add(test) { if (!(test in seen)) { seen[test] = 1; tests[++count] = test } }

# Records the result of the test whose name the harness has printed last, if `text` starts with one.
function record(text) {
    if (current == "" || text !~ /^(ok|FAILED|ignored)/) return
    if (text ~ /^ok/) passed[current] = 1
    else if (text ~ /^FAILED/) failed[current] = 1
    else { skipped[current] = text ~ /^ignored, / ? substr(text, 10) : "ignored"; ignored++ }
    current = ""
}

{ sub(/\r$/, "") } # a guest's console

section != "failures" && /^running [0-9]+ tests?$/ { if (is_running) finish_binary(0); is_running = 1; section = "progress"; next }
!is_running { next }

# The harness prints "failures:" before the output of the failed tests, and again before their names.
/^failures:$/ { section = "failures"; split("", listed); next }
section == "failures" && /^    [^ ]/ { listed[substr($0, 5)] = 1; next }

/^test result: / {
    # A failed test can quote the output of a test binary that it ran.
    if (section == "failures" && $4 + $6 + $8 != count) next
    if ($4 + $6 + $8 != count) problem = "the harness counted " ($4 + $6 + $8) " tests, but its output names " count
    else if ($8 != ignored + 0) problem = "the harness ignored " $8 " tests, but its output names " (ignored + 0)
    for (test in listed) if (test in seen) failed[test] = 1
    split("", listed)
    finish_binary(1)
    is_running = 0
    section = ""
    next
}
section == "failures" { next }

match($0, /skipped test [^ ]+: needs .*/) {
    line = substr($0, RSTART + 13)
    at = index(line, ": ")
    skipped[substr(line, 1, at - 1)] = substr(line, at + 2)
    $0 = substr($0, 1, RSTART - 1)
}
match($0, /test [^ ]+ has been running for over/) { split(substr($0, RSTART), words, " "); add(words[2]); next }
match($0, /(^|[^a-z])test [^ ]+( - [^.]*)? \.\.\. /) {
    outcome = substr($0, RSTART + RLENGTH)
    test = substr($0, RSTART, RLENGTH - 5)
    sub(/^.?test /, "", test)
    sub(/ - should panic$/, "", test)
    add(test)
    current = test
    record(outcome)
    next
}
{ record($0) }

END {
    if (is_running) { finish_binary(0); problem = "ended without a summary" }
    if (!problem && status != 0 && !failures) problem = "exit code " status
    if (problem) report("failed", "(the suite)", problem)
}
