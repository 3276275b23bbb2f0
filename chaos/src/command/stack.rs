//! `bulkhead-chaos stack`: the implementation of `bulkhead chaos run`, whose help describes the flags.

use std::path::PathBuf;

use anyhow::Context as _;
use serde::de::value::{Error as ValueError, StrDeserializer};

use super::{executable_dir, live, runtime};
use crate::live::stack::{ProbeUrl, StackChaosTest, load_scenario};
use crate::live::{Percent, ScenarioDuration};
use crate::report::ChaosRunVerdict;

#[derive(Debug, clap::Args)]
pub(super) struct StackArgs {
    scenario: String,
    #[arg(long)]
    context: String,
    #[arg(long)]
    compose_file: Vec<String>,
    #[arg(long)]
    env_file: Vec<String>,
    #[arg(long)]
    allow_path: Vec<String>,
    #[arg(long)]
    profile: Vec<String>,
    #[arg(long)]
    stack: Option<String>,
    #[arg(long)]
    probe: Vec<ProbeUrl>,
    #[arg(long, value_parser = scenario_value::<ScenarioDuration>)]
    probe_timeout: ScenarioDuration,
    #[arg(long)]
    check: Option<String>,
    #[arg(long, value_parser = scenario_value::<ScenarioDuration>)]
    max_downtime: Option<ScenarioDuration>,
    #[arg(long, value_parser = scenario_value::<ScenarioDuration>)]
    max_latency: Option<ScenarioDuration>,
    #[arg(long, value_parser = scenario_value::<Percent>)]
    min_success_rate: Option<Percent>,
    #[arg(long)]
    report: PathBuf,
}

impl StackArgs {
    pub(super) fn run(self) -> anyhow::Result<ChaosRunVerdict> {
        let mut scenario = load_scenario(&self.scenario)?;
        let expect = &mut scenario.expect;
        expect.downtime = self.max_downtime.or(expect.downtime);
        expect.latency = self.max_latency.or(expect.latency);
        expect.success_rate = self.min_success_rate.or(expect.success_rate);
        let mut file_flags = Vec::new();
        for (flag, values) in [
            ("--compose-file", &self.compose_file),
            ("--env-file", &self.env_file),
            ("--allow-path", &self.allow_path),
            ("--profile", &self.profile),
        ] {
            file_flags.extend(values.iter().map(|value| format!("{flag}={value}")));
        }
        let campaign = StackChaosTest {
            target: live::context(&self.context, &executable_dir()?)?,
            scenario,
            file_flags,
            stack: self.stack,
            probes: self.probe,
            probe_timeout: self.probe_timeout.0,
            check: self.check,
            report: self.report,
            replay: replay_command()?,
        };
        runtime()?.block_on(Box::pin(campaign.run()))
    }
}

/// Parses the value of a flag in the same way as a value in a scenario file.
fn scenario_value<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, ValueError> {
    T::deserialize(StrDeserializer::new(text))
}

/// Returns the `bulkhead chaos run` command that repeats this run. Both commands have the same arguments.
fn replay_command() -> anyhow::Result<String> {
    let arguments = std::env::args_os().skip(2);
    let arguments: Vec<String> = arguments
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let quoted = shlex::try_join(arguments.iter().map(String::as_str)).context("an argument is invalid")?;
    Ok(format!("bulkhead chaos run {quoted}"))
}
