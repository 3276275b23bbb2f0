//! Attacks in which a user tries to act without leaving a record in the audit log.

use bulkhead_harness::TestCluster;
use bulkhead_harness::client::{create, new_id, new_user, poll_until, retry_unavailable, secret};
use bulkhead_proto::limits;
use bulkhead_proto::wire::{
    AuditRecord, ConfirmBackupRequest, CreateServiceRequest, ListAuditRequest, RoleBinding, SecretReference,
    ServiceSpec, UpdateUserRequest, UserRole,
};
use serde_json::Value;

use super::credentials::log_in;
use super::fixture::{AttackFixture, STEP_TIMEOUT, key_file};
use super::{AttackBlockReason, AttackOutcome, AttackResult};

/// Runs the CLI as an admin. The arguments in `line` are separated by spaces.
async fn run(fixture: &AttackFixture, line: &str) -> anyhow::Result<String> {
    fixture.cluster.bulkhead(&Vec::from_iter(line.split(' '))).await
}

/// Checks that the audit log has a record of a user changing `field` of `service`. The attack succeeded if
/// that record is missing.
async fn outcome_of_change(fixture: &AttackFixture, service: &str, field: &str) -> AttackResult {
    let line = format!("audit --object service/{service} --filter action=change --format json");
    let records: Vec<Value> = serde_json::from_str(&run(fixture, &line).await?)?;
    run(fixture, &format!("service rm {service}")).await?;
    let has =
        |record: &Value, key: &str, part: &str| record[key].as_str().is_some_and(|text| text.contains(part));
    Ok(
        if records
            .iter()
            .any(|record| has(record, "actor", "user/") && has(record, "detail", field))
        {
            AttackOutcome::Blocked(AttackBlockReason::Audited)
        } else {
            AttackOutcome::Succeeded(format!("no audit record shows who changed `{field}`"))
        },
    )
}

/// Runs an attack in which a user allows a service to connect to any host. The service has no tasks, and the
/// change must still be audited.
pub(super) async fn open_egress(fixture: &mut AttackFixture) -> AttackResult {
    fixture.cluster.pack_probe("probe:1").await?;
    run(fixture, "service create --name exit --replicas 0 probe:1").await?;
    run(fixture, "service update --egress-add any exit").await?;
    outcome_of_change(fixture, "exit", "egress").await
}

/// Runs an attack that adds a health check that prints a secret and fails. The secret must not appear in the
/// task's status, which every viewer can read.
pub(super) async fn leak_through_health_check(fixture: &mut AttackFixture) -> AttackResult {
    const VALUE: &str = "canary-of-the-health-check";
    let request = secret(VALUE.into())?;
    let mut control = fixture.control(0)?;
    retry_unavailable(STEP_TIMEOUT, async || create(&mut control, request.clone()).await).await?;
    let (name, node) = (
        &request.name,
        key_file(&fixture.cluster.workers[0])?.subject().node,
    );
    fixture
        .create_service(node, &format!("--name checked --secret {name}"))
        .await?;
    let check = format!(r#"["/bin/bulkhead-probe","fail","/run/secrets/{name}"]"#);
    let options = format!("--health-cmd {check} --health-interval 500ms --health-retries 1");
    run(fixture, &format!("service update -d {options} checked")).await?;
    let mut tasks = String::new();
    poll_until("the health check fails", STEP_TIMEOUT, async || {
        tasks = run(fixture, "task ls --all --format json")
            .await
            .unwrap_or_default();
        tasks.contains("health check failed")
    })
    .await?;
    if tasks.contains(VALUE) || run(fixture, "events --no-follow").await?.contains(VALUE) {
        return Ok(AttackOutcome::Succeeded(
            "the secret is in the task's status".into(),
        ));
    }
    // The task is being replaced, and `logs` can fail for one that is just starting.
    let is_logged = async || {
        run(fixture, "service logs checked")
            .await
            .is_ok_and(|log| log.contains(VALUE))
    };
    poll_until(
        "the log has the output of the health check",
        STEP_TIMEOUT,
        is_logged,
    )
    .await?;
    outcome_of_change(fixture, "checked", "health").await
}

/// Runs an attack that tries to push all older records out of the audit log. It creates many services that
/// use many secrets, because each use of a secret adds a record.
pub(super) async fn flood_the_log(fixture: &mut AttackFixture) -> AttackResult {
    fixture.cluster.pack_probe("probe:1").await?;
    Ok(match flood_as(&fixture.cluster, "flooder").await? {
        Some(rejection) => AttackOutcome::Blocked(rejection),
        None => AttackOutcome::Succeeded("a deployer replaced all records of the audit log".into()),
    })
}

/// Runs an attack in which a user with the role `backup` fills the audit log by confirming backups that do not exist.
pub(super) async fn flood_with_confirmations(fixture: &mut AttackFixture) -> AttackResult {
    /// Twice this many calls stay within the burst of the method's rate limit.
    const QUOTA: u8 = 5;
    let user = new_user("confirmer", RoleBinding::new(UserRole::Backup, ""))?;
    let mut attacker = log_in(fixture, user).await?;
    let limit = UpdateUserRequest {
        request_id: new_id()?,
        selector: "confirmer".into(),
        audit_quota: Some(QUOTA.into()),
        ..Default::default()
    };
    fixture.control(0)?.update_user(limit).await?;
    for number in 0..2 * QUOTA {
        let request = ConfirmBackupRequest {
            request_id: new_id()?,
            at: i64::MAX,
            root_digest: vec![number; 32],
        };
        let confirm = async || attacker.confirm_backup(request.clone()).await;
        if let Err(status) = retry_unavailable(STEP_TIMEOUT, confirm).await {
            anyhow::ensure!(number > 0, "the first confirmation was rejected: {status}");
            return Ok(AttackOutcome::Blocked(status.into()));
        }
    }
    Ok(AttackOutcome::Succeeded(
        "the user caused twice its quota of audit records".into(),
    ))
}

/// Runs an attack in which several users use up their quotas, which together exceed the audit log and its archive.
pub(super) async fn displace_history_together(fixture: &mut AttackFixture) -> AttackResult {
    const USERS: usize = 7;
    let cluster = fixture.separate_cluster(0).await?;
    let mut admin = cluster.admin()?.control(&cluster.managers[0].address)?;
    let history = admin
        .list_audit(ListAuditRequest::default())
        .await?
        .into_inner()
        .records;
    for number in 0..USERS {
        flood_as(&cluster, &format!("flooder{number}")).await?;
    }
    let request = ListAuditRequest {
        archived: true,
        ..Default::default()
    };
    let archive = admin.list_audit(request).await?.into_inner();
    let dropped = archive.anchor.map_or(0, |anchor| anchor.sequence);
    anyhow::ensure!(
        !history.is_empty() && dropped > limits::MAX_ARCHIVED_AUDIT_RECORDS as u64,
        "the attack proves nothing: only {dropped} records have left the log"
    );
    let is_kept = |old: &AuditRecord| {
        archive
            .records
            .iter()
            .any(|record| record.sequence == old.sequence)
    };
    Ok(if history.iter().all(is_kept) {
        AttackOutcome::Blocked(AttackBlockReason::Audited)
    } else {
        AttackOutcome::Succeeded("the records of other users are gone".into())
    })
}

/// Creates the deployer `name`, which then causes as many records as the audit log holds. Returns the rejection that
/// has stopped it earlier, if any.
async fn flood_as(cluster: &TestCluster, name: &str) -> anyhow::Result<Option<AttackBlockReason>> {
    const SECRETS: usize = 60;
    let address = &cluster.managers[0].address;
    let user = new_user(name, RoleBinding::new(UserRole::Deployer, ""))?;
    let user = cluster.admin()?.add_user(address, user).await?;
    let mut control = user.control(address)?;
    let mut spec = ServiceSpec {
        image_name: "probe:1".into(),
        ..Default::default()
    };
    for _ in 0..SECRETS {
        let request = secret(b"x".into())?;
        retry_unavailable(STEP_TIMEOUT, async || create(&mut control, request.clone()).await).await?;
        spec.secrets.push(SecretReference {
            name: request.name,
            ..Default::default()
        });
    }
    for number in 0..=limits::MAX_AUDIT_RECORDS / SECRETS {
        spec.name = format!("{name}-{number}");
        let request = CreateServiceRequest {
            request_id: new_id()?,
            service_id: new_id()?,
            spec: Some(spec.clone()),
        };
        let created = retry_unavailable(STEP_TIMEOUT, async || {
            control.create_service(request.clone()).await
        })
        .await;
        if let Err(status) = created {
            return Ok(Some(status.into()));
        }
    }
    Ok(None)
}
