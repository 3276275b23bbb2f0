//! `bulkhead-sim attack`: runs the attacks and prints how each was blocked.

use bulkhead_harness::TestNetworkKind;
use serde_json::json;
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};

use super::{ClusterDirectoryArgs, runtime};
use crate::attack::{self, ATTACKS, AttackCase, AttackOutcome, AttackReport, AttackTarget};
use crate::report::ChaosRunVerdict;

#[derive(Debug, clap::Args)]
pub(super) struct AttackArgs {
    /// Run only the named attacks.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<String>,
    /// Skip the attacks that always take many seconds.
    #[arg(long)]
    quick: bool,
    /// The cluster to attack.
    #[arg(long, value_enum, default_value_t = AttackTarget::Full)]
    cluster: AttackTarget,
    /// Output format.
    #[arg(long, value_enum, default_value_t = AttackReportFormat::Text)]
    format: AttackReportFormat,
    /// First three octets of an unused loopback subnet.
    #[arg(long, value_name = "A.B.C", default_value = "127.84.0")]
    subnet: String,
    #[command(flatten)]
    directories: ClusterDirectoryArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum AttackReportFormat {
    /// A table, printed as the attacks finish.
    Text,
    /// JSON, printed after all attacks have finished.
    Json,
}

impl AttackArgs {
    /// Runs the attacks. The run passes if each attack was blocked by the expected check.
    pub(super) fn run(self) -> anyhow::Result<ChaosRunVerdict> {
        let mut cases = select_attacks(&self.only)?;
        cases.retain(|case| !(self.quick && case.slow));
        let network = TestNetworkKind::Loopback(self.subnet);
        let config = self.directories.cluster_config("bulkhead-attack.", network)?;
        let json = self.format == AttackReportFormat::Json;
        let on_result = |report: &AttackReport| {
            if !json {
                println!("{}", format_row(report));
            }
        };
        if !json {
            println!("{:<28}{:<58}RESULT", "ATTACK", "ATTACKER HAS");
        }
        // Dropping this future also removes the cluster.
        let all = runtime()?.block_on(async {
            let mut terminated = signal(SignalKind::terminate())?;
            tokio::select! {
                biased;
                _ = ctrl_c() => anyhow::bail!("interrupted"),
                _ = terminated.recv() => anyhow::bail!("interrupted"),
                all = attack::run(&config, self.cluster, cases, on_result) => all,
            }
        })?;
        if json {
            let cases: Vec<_> = all.iter().map(to_json).collect();
            println!("{}", serde_json::to_string_pretty(&cases)?);
        }
        Ok(verdict(&all))
    }
}

fn select_attacks(names: &[String]) -> anyhow::Result<Vec<&'static AttackCase>> {
    let all: Vec<&str> = ATTACKS.iter().map(|case| case.name).collect();
    if let Some(name) = names.iter().find(|name| !all.contains(&name.as_str())) {
        anyhow::bail!("unknown attack '{name}'; valid names: {}", all.join(", "));
    }
    let is_chosen = |case: &&AttackCase| names.is_empty() || names.iter().any(|name| name == case.name);
    Ok(ATTACKS.iter().filter(is_chosen).collect())
}

/// Returns the overall verdict of the attacks. Any successful attack is a violation. An attack that could not
/// be run counts as insufficient coverage.
fn verdict(all: &[AttackReport]) -> ChaosRunVerdict {
    if all
        .iter()
        .any(|report| report.outcome.is_ok() && !report.blocked_as_expected())
    {
        return ChaosRunVerdict::Violation;
    }
    if all.iter().all(AttackReport::blocked_as_expected) {
        ChaosRunVerdict::Pass
    } else {
        ChaosRunVerdict::Coverage
    }
}

/// Returns the outcome as a keyword and an explanation.
fn describe_outcome(report: &AttackReport) -> (&'static str, String) {
    match &report.outcome {
        Ok(AttackOutcome::Succeeded(effect)) => ("NOT BLOCKED", effect.clone()),
        Ok(AttackOutcome::Blocked(rejection)) if report.blocked_as_expected() => {
            ("blocked", rejection.to_string())
        }
        Ok(AttackOutcome::Blocked(rejection)) => (
            "BLOCKED BY WRONG CHECK",
            format!("{rejection}; expected: {}", report.case.expected),
        ),
        Err(error) => ("NOT RUN", format!("{error:#}")),
    }
}

fn format_row(report: &AttackReport) -> String {
    let AttackCase {
        name,
        capabilities: has,
        ..
    } = report.case;
    let (keyword, detail) = describe_outcome(report);
    format!("{name:<28}{has:<58}{keyword}: {detail}")
}

fn to_json(report: &AttackReport) -> serde_json::Value {
    let (case, (keyword, detail)) = (report.case, describe_outcome(report));
    json!({
        "name": case.name, "attack": case.attack, "capabilities": case.capabilities, "expected": case.expected.to_string(),
        "passed": report.blocked_as_expected(), "outcome": keyword.to_lowercase(), "detail": detail,
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;

    use super::*;
    use crate::attack::AttackBlockReason;

    #[test]
    fn attack_test_suite_passes_only_if_each_attack_is_rejected_with_its_expected_error() {
        let case = &ATTACKS[0];
        let by = |rejection| Ok(AttackOutcome::Blocked(rejection));
        let success = || Ok(AttackOutcome::Succeeded("an effect".into()));
        let untried = || Err(anyhow::anyhow!("no cluster"));
        let check = |outcomes: Vec<anyhow::Result<AttackOutcome>>, expected| {
            let all = outcomes.into_iter().map(|outcome| AttackReport { case, outcome });
            assert_eq!(verdict(&all.collect::<Vec<_>>()), expected);
        };
        check(vec![by(case.expected)], ChaosRunVerdict::Pass);
        check(
            vec![by(case.expected), by(AttackBlockReason::Code(Code::Internal))],
            ChaosRunVerdict::Violation,
        );
        check(
            vec![by(case.expected), success(), untried()],
            ChaosRunVerdict::Violation,
        );
        check(vec![by(case.expected), untried()], ChaosRunVerdict::Coverage);
    }

    #[test]
    fn attack_command_selects_attacks_by_exact_name() {
        for case in ATTACKS.iter() {
            let found = select_attacks(&[case.name.to_owned()]).expect("the attack exists");
            assert_eq!(found.len(), 1, "{} is unique", case.name);
        }
        assert!(select_attacks(&["nothing".to_owned()]).is_err());
        assert_eq!(select_attacks(&[]).expect("all").len(), ATTACKS.len());
    }
}
