//! Users with limited roles, such as a CI job that deploys one stack with a credential in an environment variable.

use std::os::unix::fs::PermissionsExt as _;

use bulkhead_tests::{CommandOutput, TestCluster, bin_dir, has_root};

/// A stack file that tries to copy the job's credential into its service.
const STACK_FILE: &str = "services:
  web:
    image: web:1
    environment: [BULKHEAD_CREDENTIAL, 'COPY=${BULKHEAD_CREDENTIAL:-unset}']
";

#[test]
fn ci_credential_is_limited_to_its_stack_survives_ca_rotations_and_can_be_revoked() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    cluster.pack("web:1");
    cluster.secret("salaries", b"value");
    cluster.ok("service create -d --name payroll --secret salaries web:1");
    let token = cluster.ok("user create ci --role deployer --stack shop --expires 1d");
    let credential = cluster.ok(&format!("login --export {token}"));
    cluster
        .run(&format!("login --export {token}"))
        .assert_error(8, "BH-E0201");
    // The administrator's context is selected in two ways, and the job must not use it.
    let job = |line: &str| {
        let mut command = cluster.command(line);
        command
            .env("BULKHEAD_CREDENTIAL", &credential)
            .env("BULKHEAD_CONTEXT", "dev");
        command
    };
    let ci = |line: &str| CommandOutput::run(&mut job(line), b"");

    std::fs::write(cluster.directory().join("compose.yaml"), STACK_FILE).expect("write the stack file");
    ci("stack deploy shop")
        .assert_contains("warning: user ci expires in")
        .success();
    // A stack file cannot choose another stack for this credential, so a new checkout needs no name.
    let checkout = format!("name: shop\n{STACK_FILE}");
    std::fs::write(cluster.directory().join("checkout.yaml"), checkout).expect("write the stack file");
    ci("stack deploy -c checkout.yaml").success();
    // The administrator must name the stack, because the job has recorded no project.
    cluster
        .run("stack plan -c checkout.yaml")
        .assert_error(8, "BH-E0231");
    // A secret that waits for a stack's first deployment also puts its name in use.
    cluster
        .run_with_input("secret create --stack ledger key -", b"value")
        .success();
    let early = format!("name: ledger\n{STACK_FILE}");
    std::fs::write(cluster.directory().join("early.yaml"), early).expect("write the stack file");
    cluster
        .run("stack plan -c early.yaml")
        .assert_error(8, "BH-E0231");
    assert!(ci("stack ps shop").success().contains("shop_web"));
    ci("stack logs shop").success();
    ci("node ls").success();
    assert!(ci("node ls").success().contains("worker-1"));
    let service = ci("service inspect shop_web").success();
    assert!(
        service.contains("unset") && !service.contains(&credential),
        "{service}"
    );
    builder_does_not_inherit_the_credential(&cluster, job("stack deploy -c build.yaml shop"));

    let answer = ci("user can-i exec --stack billing");
    assert_eq!(
        (answer.code, answer.out.trim()),
        (8, "no: ci is a deployer of shop only")
    );
    ci("stack deploy billing").assert_error(8, "BH-E0045");
    let unshared = "services: {web: {image: billing//api:1}}";
    std::fs::write(cluster.directory().join("unshared.yaml"), unshared).expect("write the stack file");
    ci("stack plan -c unshared.yaml shop")
        .assert_error(3, "BH-E0065")
        .assert_contains("stack share image");
    ci("exec payroll true").assert_error(3, "BH-E0060");
    ci("user create heir --role viewer").assert_error(8, "BH-E0045");

    cluster.ok("ca rotate");
    cluster.ok("ca rotate");
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| assert_eq!(ci("user can-i deploy --stack shop").success(), "yes"));
        }
    });
    ci("stack deploy shop").success();

    ci("user rm -y ci").assert_error(8, "BH-E0045");
    cluster.ok("user rm -y ci");
    ci("stack ps shop").assert_error(8, "BH-E0046");
}

#[test]
fn command_does_not_present_what_a_user_may_see_as_the_whole_cluster() {
    if !has_root() {
        return;
    }
    let cluster = TestCluster::up(1, 0);
    cluster.ok("stack limit billing --replicas 4");
    let token = cluster.ok("user create nightly --role backup");
    cluster.ok(&format!("login --context nightly {token}"));
    assert!(!cluster.ok("cluster status").contains(" running, "));
    assert!(cluster.run("cluster status --format json").json()["running_tasks"].is_null());

    cluster.ok("--context dev user update nightly --role-add exec --stack shop");
    assert!(cluster.ok("cluster status").contains(" running, "));
    cluster.ok("stack limit shop");
    cluster.run("stack limit billing").assert_error(8, "BH-E0045");
    cluster.ok("context use dev");
}

/// Runs `deploy` with an image builder that records its environment and fails.
fn builder_does_not_inherit_the_credential(cluster: &TestCluster, mut deploy: std::process::Command) {
    let at = |name: &str| cluster.directory().join(name);
    std::fs::create_dir(at("app")).expect("create the build context");
    std::fs::write(at("app/Dockerfile"), "FROM scratch\n").expect("write the Dockerfile");
    std::fs::write(at("build.yaml"), "services: {web: {build: app}}").expect("write the stack file");
    let script = format!(
        "#!/bin/sh\nexport -p >{}\n[ \"$1\" != build ]\n",
        at("seen").display()
    );
    std::fs::write(at("docker"), script).expect("write the builder");
    std::fs::set_permissions(at("docker"), std::fs::Permissions::from_mode(0o755)).expect("set the mode");
    deploy.env(
        "PATH",
        format!("{}:{}", cluster.directory().display(), bin_dir().display()),
    );
    CommandOutput::run(&mut deploy, b"").assert_error(1, "BH-E0029");
    let seen = std::fs::read_to_string(at("seen")).expect("the builder ran");
    assert!(
        seen.contains("BULKHEAD_CONTEXT") && !seen.contains("CREDENTIAL"),
        "{seen}"
    );
}
