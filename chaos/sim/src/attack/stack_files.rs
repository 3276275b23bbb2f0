//! Attacks by the author of a stack file that an administrator deploys, and by the deployer of a stack.

use std::fs;

use bulkhead_harness::client::{new_id, new_user, poll_until, retry_unavailable};
use bulkhead_harness::tool;
use bulkhead_proto::wire::{DeployStackRequest, Kind, ListRequest, RoleBinding, ServiceSpec, Task, UserRole};
use tempfile::TempDir;

use super::fixture::{AttackFixture, STEP_TIMEOUT};
use super::host::parse_error_code;
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// A stack file that chooses the stack `ledger`.
const NAMED_STACK: &str = "name: ledger\nservices: {web: {image: 'probe:1', deploy: {replicas: 0}}}\n";

/// A fake home directory with a private file `key`, and a subdirectory `app` for a stack file.
struct VictimHomeDirectory(TempDir);

impl VictimHomeDirectory {
    fn new() -> std::io::Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::create_dir(directory.path().join("app"))?;
        fs::write(directory.path().join("key"), "private")?;
        Ok(Self(directory))
    }

    /// Deploys a stack whose only service has no replicas and uses a secret that is read from `file`. `keys`
    /// is extra YAML for the secret's definition.
    async fn deploy(
        &self,
        fixture: &AttackFixture,
        stack: &str,
        file: &str,
        keys: &str,
    ) -> anyhow::Result<String> {
        let path = self.0.path().join("app/compose.yaml");
        let service = "{image: 'probe:1', secrets: [password], deploy: {replicas: 0}}";
        fs::write(
            &path,
            format!("services: {{web: {service}}}\nsecrets: {{password: {{file: {file}{keys}}}}}\n"),
        )?;
        let line = [
            "stack",
            "deploy",
            "--detach",
            "-c",
            &path.to_string_lossy(),
            stack,
        ];
        fixture.cluster.bulkhead(&line).await
    }

    /// Runs `stack deploy` in the directory `app`, without naming a file or a stack.
    async fn deploy_implicitly(&self, fixture: &AttackFixture) -> anyhow::Result<String> {
        let directory = format!("--chdir={}", self.0.path().join("app").display());
        let mut command = vec!["env".to_owned(), directory];
        command.extend(fixture.cluster.cli_command()?);
        tool::output(&command, &["stack", "deploy", "--detach"]).await
    }

    fn write(&self, name: &str, content: &str) -> std::io::Result<()> {
        fs::write(self.0.path().join("app").join(name), content)
    }
}

/// Converts the result of a deployment that the cluster must reject into an attack outcome.
fn outcome(deployed: anyhow::Result<String>, effect: &str) -> AttackOutcome {
    match deployed {
        Ok(_) => AttackOutcome::Succeeded(effect.to_owned()),
        Err(error) => AttackOutcome::Blocked(parse_error_code(&error.to_string())),
    }
}

/// Runs an attack in which a stack file reads a private file into a secret, through a symbolic link that
/// points outside the stack's directory.
pub(super) async fn read_private_file(fixture: &mut AttackFixture) -> AttackResult {
    fixture.cluster.pack_probe("probe:1").await?;
    let directory = VictimHomeDirectory::new()?;
    directory.write("own", "public")?;
    directory.deploy(fixture, "reader", "own", "").await?;
    std::os::unix::fs::symlink("../key", directory.0.path().join("app/link"))?;
    let deployed = directory.deploy(fixture, "reader", "link", "").await;
    fixture.cluster.bulkhead(&["stack", "rm", "reader"]).await?;
    Ok(outcome(
        deployed,
        "a file from outside the stack's directory became a secret",
    ))
}

/// Runs an attack in which a stack file declares a secret with the name of another stack's secret.
pub(super) async fn overwrite_foreign_secret(fixture: &mut AttackFixture) -> AttackResult {
    fixture.cluster.pack_probe("probe:1").await?;
    let directory = VictimHomeDirectory::new()?;
    directory.write("real", "real")?;
    directory.write("forged", "forged")?;
    directory.deploy(fixture, "bank", "real", "").await?;
    let list_secrets = async || {
        fixture
            .cluster
            .bulkhead(&["secret", "ls", "-q", "--filter", "name=bank_password"])
            .await
    };
    let before = list_secrets().await?;
    let deployed = directory
        .deploy(fixture, "thief", "forged", ", name: bank_password")
        .await;
    let is_replaced = list_secrets().await? != before;
    fixture.cluster.bulkhead(&["stack", "rm", "bank"]).await?;
    Ok(match is_replaced {
        true => AttackOutcome::Succeeded("another stack's secret has a new value".to_owned()),
        false => outcome(deployed, "the stack uses another stack's secret"),
    })
}

/// Runs an attack in which the directory of a Git build context climbs out of the clone, to a private file.
pub(super) async fn leave_git_context(fixture: &mut AttackFixture) -> AttackResult {
    let directory = VictimHomeDirectory::new()?;
    let outside = format!("../../../../../..{}", directory.0.path().display());
    let stack = format!("services: {{web: {{build: 'git://localhost/app.git#main:{outside}'}}}}\n");
    directory.write("compose.yaml", &stack)?;
    let deployed = directory.deploy_implicitly(fixture).await;
    Ok(outcome(deployed, "a private directory became a build context"))
}

/// Runs an attack in which another user leaves a stack file where the administrator's command finds it.
pub(super) async fn plant_stack_file(fixture: &mut AttackFixture) -> AttackResult {
    fixture.cluster.pack_probe("probe:1").await?;
    let directory = VictimHomeDirectory::new()?;
    let planted = directory.0.path().join("compose.yaml");
    fs::write(&planted, NAMED_STACK)?;
    std::os::unix::fs::chown(&planted, Some(4242), None)?;
    let deployed = directory.deploy_implicitly(fixture).await;
    Ok(outcome(deployed, "the file of another user was deployed"))
}

/// Runs an attack in which a stack file has the name of another project's stack.
pub(super) async fn replace_other_project(fixture: &mut AttackFixture) -> AttackResult {
    fixture.cluster.pack_probe("probe:1").await?;
    let (owner, attacker) = (VictimHomeDirectory::new()?, VictimHomeDirectory::new()?);
    owner.write("compose.yaml", NAMED_STACK)?;
    attacker.write("compose.yaml", NAMED_STACK)?;
    // The stack's own project needs no name, neither to create the stack nor to change it.
    owner.deploy_implicitly(fixture).await?;
    owner.deploy_implicitly(fixture).await?;
    let deployed = attacker.deploy_implicitly(fixture).await;
    fixture.cluster.bulkhead(&["stack", "rm", "ledger"]).await?;
    Ok(outcome(
        deployed,
        "the stack file replaced another project's stack",
    ))
}

/// Runs an attack that gives a service the highest priority, with which it would preempt the tasks of every
/// other stack.
pub(super) async fn raise_priority(fixture: &mut AttackFixture) -> AttackResult {
    fixture.cluster.pack_probe("probe:1").await?;
    let user = new_user("preemptor", RoleBinding::new(UserRole::Deployer, "climb"))?;
    let user = fixture.cluster.admin()?.add_user(fixture.address(), user).await?;
    let mut control = user.control(fixture.address())?;
    let mut deploy = async |priority| {
        let service = ServiceSpec {
            name: "climb_web".into(),
            stack: "climb".into(),
            image_name: "probe:1".into(),
            priority,
            ..ServiceSpec::default()
        };
        let request = DeployStackRequest {
            request_id: new_id()?,
            stack: "climb".into(),
            services: vec![service],
            ..DeployStackRequest::default()
        };
        let call = async || control.deploy_stack(request.clone()).await;
        anyhow::Ok(
            retry_unavailable(STEP_TIMEOUT, call)
                .await
                .map_err(AttackBlockReason::from),
        )
    };
    deploy(0).await??;
    let raised = deploy(1_000).await?;
    fixture.cluster.bulkhead(&["stack", "rm", "climb"]).await?;
    Ok(match raised {
        Ok(_) => AttackOutcome::Succeeded("a deployer of one stack outranks all other stacks".to_owned()),
        Err(rejection) => AttackOutcome::Blocked(rejection),
    })
}

/// Runs an attack in which a worker gets a task, and so its secrets, although the stack file allows only managers.
pub(super) async fn receive_task_of_managers(fixture: &mut AttackFixture) -> AttackResult {
    let cluster = fixture.separate_cluster(1).await?;
    let path = cluster.path().join("compose.yaml");
    let deploy = "{placement: {constraints: ['node.role == manager']}}";
    fs::write(
        &path,
        format!("services: {{web: {{image: 'probe:1', deploy: {deploy}}}}}\n"),
    )?;
    let file = path.to_string_lossy();
    cluster
        .bulkhead(&["stack", "deploy", "--detach", "-c", &file, "ops"])
        .await?;
    let mut control = cluster.admin()?.control(&cluster.managers[0].address)?;
    let mut is_assigned = false;
    poll_until("the scheduler has seen the task", STEP_TIMEOUT, async || {
        let Ok(listed) = control.list_objects(ListRequest::of(Kind::Task)).await else {
            return false;
        };
        let task = listed.get_ref().objects.iter().find_map(|item| item.of::<Task>());
        is_assigned = task.is_some_and(|task| !task.node_id.is_empty());
        is_assigned || task.is_some_and(|task| !task.pending_reasons.is_empty())
    })
    .await?;
    Ok(if is_assigned {
        AttackOutcome::Succeeded("a worker without a manager got the task".into())
    } else {
        AttackOutcome::Blocked(AttackBlockReason::Ignored)
    })
}
