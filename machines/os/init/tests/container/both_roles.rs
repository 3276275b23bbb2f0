//! A machine that runs a manager and a worker.

use bulkhead_os_protocol::control::EncodedGrant;

use super::*;

const WORKER_UID: u32 = 0x6fff_ff00;
const MANAGER_UID: u32 = WORKER_UID + 2;
const DIAGNOSTICS_UID: u32 = WORKER_UID + 4;
const PRINT_NAME_AND_ARGUMENTS: &str = r#"echo "${0##*-} has: $*"; exec sleep 600"#;

#[test]
fn worker_gets_its_token_from_the_manager_and_never_that_of_the_manager() {
    let Some(mut machine) = TestMachine::start("both", TOKEN, PRINT_NAME_AND_ARGUMENTS) else {
        return;
    };
    let (own, passed) = (machine.path("run/join-token"), machine.path("run/worker-token"));
    let flags = format!(
        "--token-file {} --worker-token-file {}",
        own.display(),
        passed.display()
    );
    assert!(machine.line("manager has: ", 0).ends_with(&flags));
    let flags = format!("--name m-1 --token-file {}", passed.display());
    assert!(machine.line("launcher has: ", 0).ends_with(&flags));
    let access = |path: &Path| {
        let file = fs::metadata(path).expect("the file exists");
        (file.uid(), file.gid(), file.mode() & 0o777)
    };
    assert_eq!(access(&own), (MANAGER_UID, MANAGER_UID, 0o400));
    assert_eq!(access(&passed), (MANAGER_UID, WORKER_UID, 0o240));
    assert_eq!(fs::read_to_string(&passed).expect("read"), "");

    fs::write(machine.path("data/manager/keys"), "").expect("join");
    machine.shut_down();
    machine.boot();
    assert!(machine.line("manager has: ", 0).contains("--worker-token-file"));

    fs::create_dir_all(machine.path("data/worker/worker")).expect("create the directory");
    fs::write(machine.path("data/worker/worker/node.key"), "").expect("join");
    wait_until("the tokens are deleted", || !own.exists() && !passed.exists());
    machine.shut_down();
    machine.boot();
    assert!(!machine.line("launcher has: ", 0).contains("token-file"));
}

#[test]
fn only_the_manager_reads_its_log_and_reboots_and_it_stops_last() {
    let Some(machine) = TestMachine::start("both", TOKEN, PRINT_NAME_AND_ARGUMENTS) else {
        return;
    };
    machine.line("manager has: ", 0);
    machine.line("launcher has: ", 0);
    let send = |id, request: InitRequest| machine.request_as(id, &request).expect("connect");
    let logs = |sources| InitRequest::Logs {
        follow: false,
        tail: None,
        sources,
    };
    let visible = send(WORKER_UID, logs(Vec::new()));
    assert!(visible.contains("launcher has") && !visible.contains("manager has"));
    assert!(visible.ends_with(r#""logs_end""#));
    for denied in [logs(vec!["manager".to_owned()]), InitRequest::Reboot] {
        assert!(send(WORKER_UID, denied).starts_with(r#"{"error""#));
    }
    assert!(send(MANAGER_UID, logs(Vec::new())).contains("manager has"));
    assert_eq!(send(MANAGER_UID, InitRequest::Reboot), r#""accepted""#);
    assert_eq!(
        [0, 1].map(|index| machine.line("stopping ", index)),
        ["worker", "manager"]
    );
}

#[test]
fn only_the_manager_sets_the_grant_which_survives_a_boot_unless_it_is_outdated() {
    let Some(mut machine) = TestMachine::start("both", TOKEN, PRINT_NAME_AND_ARGUMENTS) else {
        return;
    };
    machine.line("manager has: ", 0);
    let store = |text: &str| InitRequest::StoreGrant(EncodedGrant(text.to_owned().into()));
    let grant = machine.path("run/diagnostics-grant");
    machine.request_as(MANAGER_UID, &store("first")).expect("connect");
    machine.request_as(WORKER_UID, &store("forged")).expect("connect");
    assert!(
        machine
            .request_at("run/read.sock", WORKER_UID, &InitRequest::Report)
            .is_err()
    );
    for request in [store("forged"), InitRequest::Reboot] {
        assert!(machine.request_as(DIAGNOSTICS_UID, &request).is_err());
        let response = machine.request_at("run/read.sock", DIAGNOSTICS_UID, &request);
        assert!(response.expect("connect").starts_with(r#"{"error""#));
    }
    machine.shut_down();
    assert!(!grant.exists());
    machine.boot();
    machine.line("manager has: ", 0);
    assert_eq!(fs::read_to_string(&grant).expect("read"), "first");

    fs::create_dir(machine.path("data/diagnostics-grant.tmp")).expect("make the next write fail");
    machine
        .request_as(MANAGER_UID, &store("second"))
        .expect("connect");
    assert_eq!(fs::read_to_string(&grant).expect("read"), "second");
    assert!(!machine.path("data/diagnostics-grant").exists());
}
