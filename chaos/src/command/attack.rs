//! `bulkhead-chaos attack`: runs the attacks and prints how each was blocked.

use bulkhead_harness::Network;
use serde_json::json;
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};

use super::{Directories, runtime};
use crate::attack::{self, ATTACKS, AttackCase, AttackReport, Outcome};
use crate::report::Verdict;

#[derive(Debug, clap::Args)]
pub(super) struct Attack {
    /// Run only the named attacks.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<String>,
    /// Skip the attacks that always take many seconds.
    #[arg(long)]
    quick: bool,
    /// Output format.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    /// First three octets of an unused loopback subnet.
    #[arg(long, value_name = "A.B.C", default_value = "127.84.0")]
    subnet: String,
    #[command(flatten)]
    directories: Directories,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// A table, printed as the attacks finish.
    Text,
    /// JSON, printed after all attacks have finished.
    Json,
}

impl Attack {
    /// Runs the attacks. The run passes if each attack was blocked by the expected check.
    pub(super) fn run(self) -> anyhow::Result<Verdict> {
        let mut rows = select_attacks(&self.only)?;
        rows.retain(|row| !(self.quick && row.slow));
        let network = Network::Loopback(self.subnet);
        let place = self.directories.place("bulkhead-attack.", network)?;
        let json = self.format == Format::Json;
        let on_result = |attacked: &AttackReport| {
            if !json {
                println!("{}", format_row(attacked));
            }
        };
        if !json {
            println!("{:<28}{:<58}WHAT BECAME OF IT", "ATTACK", "THE ATTACKER HAD");
        }
        // Dropping this future also removes the cluster.
        let all = runtime()?.block_on(async {
            let mut terminated = signal(SignalKind::terminate())?;
            tokio::select! {
                biased;
                _ = ctrl_c() => anyhow::bail!("interrupted"),
                _ = terminated.recv() => anyhow::bail!("interrupted"),
                all = attack::run(&place, rows, on_result) => all,
            }
        })?;
        if json {
            let rows: Vec<_> = all.iter().map(to_json).collect();
            println!("{}", serde_json::to_string_pretty(&rows)?);
        }
        Ok(verdict(&all))
    }
}

fn select_attacks(names: &[String]) -> anyhow::Result<Vec<&'static AttackCase>> {
    let all: Vec<&str> = ATTACKS.iter().map(|row| row.name).collect();
    if let Some(name) = names.iter().find(|name| !all.contains(&name.as_str())) {
        anyhow::bail!("unknown attack '{name}'; valid names: {}", all.join(", "));
    }
    let is_chosen = |row: &&AttackCase| names.is_empty() || names.iter().any(|name| name == row.name);
    Ok(ATTACKS.iter().filter(is_chosen).collect())
}

/// Returns the overall verdict. One successful attack is a violation; an attack that could not be run is a
/// coverage gap.
fn verdict(all: &[AttackReport]) -> Verdict {
    if all
        .iter()
        .any(|report| report.outcome.is_ok() && !report.blocked_as_expected())
    {
        return Verdict::Violation;
    }
    if all.iter().all(AttackReport::blocked_as_expected) {
        Verdict::Pass
    } else {
        Verdict::Coverage
    }
}

/// Returns the outcome as a keyword and an explanation.
fn describe_outcome(attacked: &AttackReport) -> (&'static str, String) {
    match &attacked.outcome {
        Ok(Outcome::Succeeded(effect)) => ("GOT THROUGH", effect.clone()),
        Ok(Outcome::Blocked(refusal)) if attacked.blocked_as_expected() => ("refused", refusal.to_string()),
        Ok(Outcome::Blocked(refusal)) => (
            "REFUSED BY CHANCE",
            format!("{refusal}; expected: {}", attacked.row.expected),
        ),
        Err(error) => ("NOT TRIED", format!("{error:#}")),
    }
}

fn format_row(attacked: &AttackReport) -> String {
    let AttackCase {
        name,
        capabilities: has,
        ..
    } = attacked.row;
    let (word, how) = describe_outcome(attacked);
    format!("{name:<28}{has:<58}{word}: {how}")
}

fn to_json(attacked: &AttackReport) -> serde_json::Value {
    let (row, (word, how)) = (attacked.row, describe_outcome(attacked));
    json!({
        "name": row.name, "attack": row.attack, "has": row.capabilities, "meant": row.expected.to_string(),
        "held": attacked.blocked_as_expected(), "outcome": word.to_lowercase(), "by": how,
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;

    use super::*;
    use crate::attack::Rejection;

    #[test]
    fn run_passes_only_if_every_rejection_is_the_expected_one() {
        let row = &ATTACKS[0];
        let by = |refusal| Ok(Outcome::Blocked(refusal));
        let through = || Ok(Outcome::Succeeded("an effect".into()));
        let untried = || Err(anyhow::anyhow!("no cluster"));
        let check = |outcomes: Vec<anyhow::Result<Outcome>>, expected| {
            let all = outcomes.into_iter().map(|outcome| AttackReport { row, outcome });
            assert_eq!(verdict(&all.collect::<Vec<_>>()), expected);
        };
        check(vec![by(row.expected)], Verdict::Pass);
        check(
            vec![by(row.expected), by(Rejection::Code(Code::Internal))],
            Verdict::Violation,
        );
        check(vec![by(row.expected), through(), untried()], Verdict::Violation);
        check(vec![by(row.expected), untried()], Verdict::Coverage);
    }

    #[test]
    fn attacks_are_selected_by_exact_name() {
        for row in ATTACKS {
            let found = select_attacks(&[row.name.to_owned()]).expect("the attack exists");
            assert_eq!(found.len(), 1, "{} is unique", row.name);
        }
        assert!(select_attacks(&["nothing".to_owned()]).is_err());
        assert_eq!(select_attacks(&[]).expect("all").len(), ATTACKS.len());
    }
}
