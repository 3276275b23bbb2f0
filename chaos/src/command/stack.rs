//! The flags of `bulkhead chaos run` that test a stack.

use std::path::PathBuf;
use std::time::Duration;

use serde::de::value::{Error as ValueError, StrDeserializer};

use crate::live::stack::{Probe, StackChaosTest};
use crate::live::{ChaosScenario, ClusterKind, Percent, ScenarioDuration};

const DEFAULT_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Default, clap::Args)]
pub(super) struct StackArgs {
    /// Stack file in Compose format; further files override the first [default: as for 'stack deploy']
    #[arg(short = 'c', long, value_name = "FILE")]
    compose_file: Vec<String>,
    /// Environment file to use instead of the .env next to the stack file
    #[arg(long, value_name = "FILE")]
    env_file: Vec<String>,
    /// Enable the services of this profile
    #[arg(long)]
    profile: Vec<String>,
    /// Let the stack read this file or directory, as for 'stack deploy'
    #[arg(long, value_name = "PATH")]
    allow_path: Vec<String>,
    /// Name of the stack [default: as for 'stack deploy']
    #[arg(long, value_name = "NAME")]
    stack: Option<String>,
    /// URL that receives ten GET requests per second; may be repeated. A published port on localhost reaches any
    /// healthy worker. For other requests or a command, give a YAML map with the keys url, method, headers, body and ca,
    /// or command [default without --check: each published port that answers]
    #[arg(long, value_name = "URL")]
    probe: Vec<Probe>,
    /// Time after which a request counts as failed [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = scenario_value::<ScenarioDuration>)]
    probe_timeout: Option<ScenarioDuration>,
    /// Shell command that verifies the application after the faults; it must exit with 0
    #[arg(long, value_name = "COMMAND")]
    check: Option<String>,
    /// Fail if requests fail for longer than this after any one fault [default: 5s, unless a success rate is set]
    #[arg(long, value_name = "DURATION", value_parser = scenario_value::<ScenarioDuration>)]
    max_downtime: Option<ScenarioDuration>,
    /// Fail if the 99th percentile of the response times exceeds this
    #[arg(long, value_name = "DURATION", value_parser = scenario_value::<ScenarioDuration>)]
    max_latency: Option<ScenarioDuration>,
    /// Fail if the stack takes longer than this to recover after the faults [default: 90s]
    #[arg(long, value_name = "DURATION", value_parser = scenario_value::<ScenarioDuration>)]
    max_recovery: Option<ScenarioDuration>,
    /// Fail if fewer requests succeed, for example 99.5%
    #[arg(long, value_name = "PERCENT", value_parser = scenario_value::<Percent>)]
    min_success_rate: Option<Percent>,
}

impl StackArgs {
    /// Returns the test of the stack. The thresholds of the flags override those of the scenario.
    pub(super) fn into_test(
        self,
        target: ClusterKind,
        mut scenario: ChaosScenario,
        report: PathBuf,
        state: PathBuf,
        replay: String,
    ) -> StackChaosTest {
        let expect = &mut scenario.expect;
        expect.downtime = self.max_downtime.or(expect.downtime);
        expect.latency = self.max_latency.or(expect.latency);
        expect.recovery = self.max_recovery.or(expect.recovery);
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
        StackChaosTest {
            target,
            scenario,
            file_flags,
            stack: self.stack,
            probes: self.probe,
            probe_timeout: self.probe_timeout.map_or(DEFAULT_PROBE_TIMEOUT, |time| time.0),
            check: self.check,
            report,
            state,
            replay,
        }
    }
}

/// Parses the value of a flag in the same way as a value in a scenario file.
pub(super) fn scenario_value<T: serde::de::DeserializeOwned>(text: &str) -> Result<T, ValueError> {
    T::deserialize(StrDeserializer::new(text))
}
