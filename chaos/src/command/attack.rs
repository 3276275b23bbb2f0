//! `bulkhead-chaos attack`: plays attacks, and prints a table of what refused each.

use bulkhead_lab::Network;
use serde_json::json;
use tokio::signal::ctrl_c;
use tokio::signal::unix::{SignalKind, signal};

use super::{Folders, runtime};
use crate::attack::{self, Attacked, Outcome, ROWS, Row};
use crate::report::Verdict;

#[derive(Debug, clap::Args)]
pub(super) struct Attack {
    /// Plays only the attacks with these names.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    only: Vec<String>,
    /// Leaves out the attacks that always take many seconds.
    #[arg(long)]
    quick: bool,
    /// How the result is printed.
    #[arg(long, value_enum, default_value_t = Format::Text)]
    format: Format,
    /// Three numbers of a loopback network that nothing else uses.
    #[arg(long, value_name = "A.B.C", default_value = "127.84.0")]
    subnet: String,
    #[command(flatten)]
    folders: Folders,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// For people, each attack as it is done.
    Text,
    /// For programs, once all are done.
    Json,
}

impl Attack {
    /// Plays the attacks. It held where each was refused by what is meant to.
    pub(super) fn run(self) -> anyhow::Result<Verdict> {
        let mut rows = chosen(&self.only)?;
        rows.retain(|row| !(self.quick && row.slow));
        let network = Network::Loopback(self.subnet);
        let place = self.folders.place("bulkhead-attack.", network)?;
        let json = self.format == Format::Json;
        let say = |attacked: &Attacked| {
            if !json {
                println!("{}", line(attacked));
            }
        };
        if !json {
            println!("{:<28}{:<58}WHAT BECAME OF IT", "ATTACK", "THE ATTACKER HAD");
        }
        // Dropped half-way, it takes the cluster with it.
        let all = runtime()?.block_on(async {
            let mut terminated = signal(SignalKind::terminate())?;
            tokio::select! {
                biased;
                _ = ctrl_c() => anyhow::bail!("interrupted"),
                _ = terminated.recv() => anyhow::bail!("interrupted"),
                all = attack::run(&place, rows, say) => all,
            }
        })?;
        if json {
            let rows: Vec<_> = all.iter().map(document).collect();
            println!("{}", serde_json::to_string_pretty(&rows)?);
        }
        Ok(verdict(&all))
    }
}

fn chosen(names: &[String]) -> anyhow::Result<Vec<&'static Row>> {
    let all: Vec<&str> = ROWS.iter().map(|row| row.name).collect();
    if let Some(name) = names.iter().find(|name| !all.contains(&name.as_str())) {
        anyhow::bail!("there is no attack '{name}'; there are {}", all.join(", "));
    }
    let is_chosen = |row: &&Row| names.is_empty() || names.iter().any(|it| it == row.name);
    Ok(ROWS.iter().filter(is_chosen).collect())
}

/// One that could not be tried proves nothing, one that got through proves enough.
fn verdict(all: &[Attacked]) -> Verdict {
    if all.iter().any(|it| it.outcome.is_ok() && !it.held()) {
        return Verdict::Violation;
    }
    match all.iter().all(Attacked::held) {
        true => Verdict::Pass,
        false => Verdict::Coverage,
    }
}

/// What became of it, in a word and in a sentence.
fn told(attacked: &Attacked) -> (&'static str, String) {
    match &attacked.outcome {
        Ok(Outcome::GotThrough(effect)) => ("GOT THROUGH", effect.clone()),
        Ok(Outcome::Refused(refusal)) if attacked.held() => ("refused", refusal.to_string()),
        Ok(Outcome::Refused(refusal)) => (
            "REFUSED BY CHANCE",
            format!("{refusal}; meant was: {}", attacked.row.meant),
        ),
        Err(error) => ("NOT TRIED", format!("{error:#}")),
    }
}

fn line(attacked: &Attacked) -> String {
    let Row { name, has, .. } = attacked.row;
    let (word, how) = told(attacked);
    format!("{name:<28}{has:<58}{word}: {how}")
}

fn document(attacked: &Attacked) -> serde_json::Value {
    let (row, (word, how)) = (attacked.row, told(attacked));
    json!({
        "name": row.name, "attack": row.attack, "has": row.has, "meant": row.meant.to_string(),
        "held": attacked.held(), "outcome": word.to_lowercase(), "by": how,
    })
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;

    use super::*;
    use crate::attack::Refusal;

    #[test]
    fn it_held_only_where_each_attack_was_refused_by_what_is_meant_to() {
        let row = &ROWS[0];
        let by = |refusal| Ok(Outcome::Refused(refusal));
        let through = || Ok(Outcome::GotThrough("an effect".into()));
        let untried = || Err(anyhow::anyhow!("no cluster"));
        let check = |outcomes: Vec<anyhow::Result<Outcome>>, expected| {
            let all = outcomes.into_iter().map(|outcome| Attacked { row, outcome });
            assert_eq!(verdict(&all.collect::<Vec<_>>()), expected);
        };
        check(vec![by(row.meant)], Verdict::Pass);
        check(
            vec![by(row.meant), by(Refusal::Code(Code::Internal))],
            Verdict::Violation,
        );
        check(vec![by(row.meant), through(), untried()], Verdict::Violation);
        check(vec![by(row.meant), untried()], Verdict::Coverage);
    }

    #[test]
    fn an_attack_is_chosen_by_its_name_and_no_other_word() {
        for row in ROWS {
            let found = chosen(&[row.name.to_owned()]).expect("it is there");
            assert_eq!(found.len(), 1, "{} names one", row.name);
        }
        assert!(chosen(&["nothing".to_owned()]).is_err());
        assert_eq!(chosen(&[]).expect("all").len(), ROWS.len());
    }
}
