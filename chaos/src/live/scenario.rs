//! Scenarios: the services, faults and expectations of a run. Users write them in YAML, and plans generate
//! them from a seed.

mod validate;

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use bulkhead_proto::timeouts::HeartbeatTimeouts;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::RandomFaultPlan;
use super::fault::{FaultSettings, FaultTarget, LiveFault, ScheduledFault};
use validate::{validate, validate_workload};

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Deserializes a string and parses it with `value`. On failure, `expected` describes the valid form.
fn parse_string<'de, D: Deserializer<'de>, T>(
    deserializer: D,
    value: impl FnOnce(&str) -> Option<T>,
    expected: &str,
) -> Result<T, D::Error> {
    let text = String::deserialize(deserializer)?;
    value(&text).ok_or_else(|| de::Error::custom(format!("'{text}' is not a valid {expected}")))
}

/// A human-readable duration: `500ms`, `10s`, `1m 30s`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScenarioDuration(pub(crate) Duration);

impl Serialize for ScenarioDuration {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl fmt::Display for ScenarioDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.subsec_nanos() {
            0 => write!(f, "{}s", self.0.as_secs()),
            nanos if nanos.is_multiple_of(1_000_000) => write!(f, "{}ms", self.0.as_millis()),
            nanos => write!(f, "{}.{nanos:09}s", self.0.as_secs()),
        }
    }
}

impl<'de> Deserialize<'de> for ScenarioDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let time = |text: &str| Duration::try_from(text.parse::<jiff::SignedDuration>().ok()?).ok();
        parse_string(
            deserializer,
            time,
            "duration: expected a value like 500ms, 10s or 2m",
        )
        .map(Self)
    }
}

/// Parses the number before a percent sign.
fn percent(text: &str) -> Option<f64> {
    text.strip_suffix('%')?.trim().parse().ok()
}

/// A percentage: `99.5%`.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub(crate) struct Percent(f64);

impl Serialize for Percent {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Percent {
    pub(super) const ZERO: Self = Self(0.0);

    /// Returns the value as a fraction from 0 to 1.
    pub(super) fn share(self) -> f64 {
        self.0 / 100.0
    }
}

impl fmt::Display for Percent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", self.0)
    }
}

impl<'de> Deserialize<'de> for Percent {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let share = |text: &str| percent(text).filter(|value| (0.0..=100.0).contains(value));
        parse_string(
            deserializer,
            share,
            "percentage: expected a value like 99% or 99.9%",
        )
        .map(Self)
    }
}

/// The probability of a fault: `0.5` or `50%`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Probability(f64);

impl Serialize for Probability {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&self.0)
    }
}

impl<'de> Deserialize<'de> for Probability {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let chance = |text: &str| {
            let share = percent(text).map(|value| value / 100.0);
            let chance = share.or_else(|| text.parse().ok());
            chance.filter(|value| *value > 0.0 && *value <= 1.0)
        };
        let expected = "probability: expected a value like 0.5 or 50%, above 0 and at most 1";
        parse_string(deserializer, chance, expected).map(Self)
    }
}

/// A nonzero port number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port(pub(super) u16);

impl<'de> Deserialize<'de> for Port {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let port = |text: &str| text.parse().ok().filter(|port| *port > 0);
        parse_string(deserializer, port, "port: expected 1 to 65535").map(Self)
    }
}

/// The services, faults and expectations of a fault injection run. They are read from a file or generated at
/// random.
///
/// The JSON of a scenario for a stack is a valid scenario file. It omits `services`, which such a scenario does not have.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChaosScenario {
    pub(super) name: String,
    /// The size of the cluster, if a new one is created.
    #[serde(default)]
    pub(crate) cluster: ClusterSize,
    /// The timeouts of the cluster, if a new one is created for a run without a stack.
    #[serde(default)]
    pub(crate) timeouts: TimeoutPreset,
    /// The seed for all random choices.
    #[serde(default)]
    pub(super) seed: u64,
    pub(super) length: ScenarioDuration,
    #[serde(default, skip_serializing)]
    pub(super) services: Vec<ScenarioService>,
    /// The fault entries from the file, from which `schedule` is computed.
    #[serde(default)]
    faults: Vec<ScenarioFaultEntry>,
    /// The fault schedule, sorted by time.
    #[serde(skip)]
    pub(crate) schedule: Vec<ScheduledFault>,
    #[serde(default)]
    pub(crate) expect: ScenarioExpectations,
}

/// The application that runs during a scenario.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Workload {
    /// The services that the scenario file defines.
    Services,
    /// A user's stack.
    Stack,
}

/// The election and node timeouts of a new cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum TimeoutPreset {
    /// The shortest allowed timeouts, with which even a short fault causes a failover.
    #[default]
    Shortest,
    /// The timeouts that `init` sets by default.
    Production,
}

impl TimeoutPreset {
    pub(crate) fn values(self) -> HeartbeatTimeouts {
        match self {
            Self::Shortest => HeartbeatTimeouts::SHORTEST,
            Self::Production => HeartbeatTimeouts::DEFAULT,
        }
    }
}

/// The number of nodes in a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClusterSize {
    pub(crate) managers: u8,
    pub(crate) workers: u8,
}

impl Default for ClusterSize {
    fn default() -> Self {
        Self {
            managers: 3,
            workers: 2,
        }
    }
}

/// A service in a scenario.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ScenarioService {
    pub(crate) name: String,
    pub(super) image: ServiceImageSource,
    #[serde(default = "default_replicas")]
    pub(crate) replicas: u32,
    /// The port to publish on each node with a replica. If set, clients send requests to it during the run.
    pub(crate) publish: Option<Port>,
    /// The HTTP path that clients request.
    #[serde(default = "default_path")]
    pub(super) path: String,
    /// The upstream services that this service connects to.
    #[serde(default)]
    pub(super) upstreams: Vec<String>,
    /// The services that may connect to this service.
    #[serde(default)]
    pub(super) allow_from: Vec<String>,
    /// The port on which the application listens.
    #[serde(default = "default_port")]
    pub(super) port: Port,
    /// Environment variables, as `NAME=value`.
    #[serde(default)]
    pub(super) environment: Vec<String>,
    /// Overrides the image's command.
    #[serde(default)]
    pub(super) command: Vec<String>,
    /// Whether the service gets a random secret value (a canary), which the run searches for to detect leaks.
    #[serde(skip)]
    pub(super) canary: bool,
    /// Whether the service runs only on the first worker.
    #[serde(skip)]
    pub(crate) pinned: bool,
}

fn default_replicas() -> u32 {
    1
}

fn default_path() -> String {
    "/".to_owned()
}

fn default_port() -> Port {
    Port(80)
}

impl ScenarioService {
    /// Returns a service that runs the built-in test web server. The service gets a random secret, which the
    /// run searches for to detect leaks.
    pub(super) fn probe(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            image: ServiceImageSource::Probe,
            replicas: 4,
            publish: Some(Port(8080)),
            path: default_path(),
            upstreams: Vec::new(),
            allow_from: Vec::new(),
            port: default_port(),
            environment: Vec::new(),
            command: Vec::new(),
            canary: true,
            pinned: false,
        }
    }
}

/// The source of a service's image.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "ScenarioImageField")]
pub(super) enum ServiceImageSource {
    /// The image of `bulkhead-probe`, the built-in test web server.
    Probe,
    /// An image that the cluster already has.
    Stored(String),
    /// An OCI layout, as a directory or tar archive.
    Archive(PathBuf),
    /// An image that is built from the statically linked binary at this path.
    Binary(PathBuf),
}

/// The YAML forms of an image: a name, or a map with one source.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum ScenarioImageField {
    Name(String),
    From(BTreeMap<String, String>),
}

impl TryFrom<ScenarioImageField> for ServiceImageSource {
    type Error = String;

    fn try_from(syntax: ScenarioImageField) -> Result<Self, Self::Error> {
        const FORMS: &str = "use {stored: NAME} for an image in the cluster, {archive: FILE} for an OCI layout, or {binary: FILE} for a static binary";
        match syntax {
            ScenarioImageField::Name(name) if name == "probe" => Ok(Self::Probe),
            ScenarioImageField::Name(name) => {
                Err(format!("the only built-in image is probe, not '{name}': {FORMS}"))
            }
            ScenarioImageField::From(from) => match from.into_iter().collect::<Vec<_>>().as_slice() {
                [(kind, what)] if kind == "stored" => Ok(Self::Stored(what.clone())),
                [(kind, what)] if kind == "archive" => Ok(Self::Archive(what.into())),
                [(kind, what)] if kind == "binary" => Ok(Self::Binary(what.into())),
                _ => Err(format!(
                    "an image must be probe or have exactly one source: {FORMS}"
                )),
            },
        }
    }
}

/// One entry of a scenario file's `faults` list.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ScenarioFaultEntry {
    fault: LiveFault,
    #[serde(skip_serializing_if = "Option::is_none")]
    target: Option<FaultTarget>,
    #[serde(skip_serializing_if = "Option::is_none")]
    service: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    destination: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    replicas: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    delay: Option<ScenarioDuration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    loss: Option<Percent>,
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<ScenarioDuration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    every: Option<ScenarioDuration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<ScenarioDuration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    probability: Option<Probability>,
    #[serde(rename = "for", skip_serializing_if = "Option::is_none")]
    lasts: Option<ScenarioDuration>,
}

impl ScenarioFaultEntry {
    fn settings(&self) -> FaultSettings {
        FaultSettings {
            service: self.service.clone(),
            destination: self.destination.clone(),
            replicas: self.replicas,
            delay: self.delay,
            loss: self.loss,
        }
    }
}

/// The conditions that a scenario file requires of a run, in addition to the invariants that every run
/// checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ScenarioExpectations {
    /// The minimum share of successful requests to the services.
    pub(crate) success_rate: Option<Percent>,
    /// The maximum time for which a fault may block writes, or that a stack may take to recover after the faults.
    pub(crate) recovery: Option<ScenarioDuration>,
    /// The maximum number of tasks that may stop during the run.
    pub(super) restarts: Option<u64>,
    /// The maximum time for which one fault may make the test requests to a stack fail.
    pub(crate) downtime: Option<ScenarioDuration>,
    /// The maximum 99th percentile of the response times of the test requests to a stack.
    pub(crate) latency: Option<ScenarioDuration>,
    /// The maximum number of test requests to a stack that get no response within their timeout.
    pub(super) hangs: Option<u64>,
}

impl ScenarioExpectations {
    /// Returns whether the scenario sets any threshold on the requests that probe a stack, such as a success
    /// rate or a latency.
    pub(super) fn limits_requests(&self) -> bool {
        self.success_rate.is_some()
            || self.downtime.is_some()
            || self.latency.is_some()
            || self.hangs.is_some()
    }
}

impl ChaosScenario {
    /// Generates a random scenario with the kinds of faults that `plan` selects. The scenario deploys a web
    /// server with a published port, and a service whose secret only the first worker may hold.
    pub(crate) fn generate(plan: RandomFaultPlan, seed: u64, length: Duration) -> Self {
        let mut vault = ScenarioService::probe("vault");
        (vault.replicas, vault.publish, vault.pinned) = (1, None, true);
        Self {
            name: plan.to_string(),
            timeouts: plan.timeouts(),
            seed,
            length: ScenarioDuration(length),
            services: vec![ScenarioService::probe("web"), vault],
            schedule: plan.schedule(seed, length),
            ..Self::default()
        }
    }

    pub(super) fn service_names(&self) -> Vec<String> {
        self.services.iter().map(|service| service.name.clone()).collect()
    }

    /// Returns the total number of desired tasks.
    pub(super) fn replicas(&self) -> usize {
        self.services
            .iter()
            .map(|service| service.replicas as usize)
            .sum()
    }

    /// Reads a scenario file. Paths in it are relative to its directory.
    pub(crate) fn read(path: &Path, workload: Workload) -> anyhow::Result<Self> {
        let shown = path.display();
        let unreadable = || format!("could not read {shown}");
        // A pipe or a device has no size to check first.
        let mut bytes = Vec::new();
        let file = std::fs::File::open(path).with_context(unreadable)?;
        file.take(MAX_FILE_BYTES + 1)
            .read_to_end(&mut bytes)
            .with_context(unreadable)?;
        anyhow::ensure!(
            bytes.len() as u64 <= MAX_FILE_BYTES,
            "{shown} is larger than {MAX_FILE_BYTES} bytes"
        );
        let text = String::from_utf8(bytes).with_context(unreadable)?;
        let scenario = Self::parse_for(workload, &text, path)?;
        let missing = |service: &ScenarioService| match &service.image {
            ServiceImageSource::Archive(image) | ServiceImageSource::Binary(image) if !image.exists() => {
                let name = &service.name;
                let image = image.display();
                Some(format!("services: the image of {name} was not found: {image}"))
            }
            _ => None,
        };
        let errors: Vec<String> = scenario.services.iter().filter_map(missing).collect();
        anyhow::ensure!(errors.is_empty(), "{shown}: {}", errors.join("; "));
        Ok(scenario)
    }

    /// Parses the contents of a scenario file.
    ///
    /// # Errors
    /// Fails on invalid YAML, unknown keys or values, or invalid settings. All validation errors are reported
    /// together.
    pub fn parse(text: &str, path: &Path) -> anyhow::Result<Self> {
        Self::parse_for(Workload::Services, text, path)
    }

    /// Like [`ChaosScenario::parse`], and rejects the settings that do not apply to `workload`.
    pub(super) fn parse_for(workload: Workload, text: &str, path: &Path) -> anyhow::Result<Self> {
        let file: Result<Self, _> = serde_saphyr::from_str(text);
        let mut file = file.map_err(|error| anyhow::anyhow!("{}: {error}", path.display()))?;
        let mut errors = validate(&file);
        errors.extend(validate_workload(&file, workload));
        anyhow::ensure!(errors.is_empty(), "{}: {}", path.display(), errors.join("; "));
        let directory = path.parent().unwrap_or(Path::new("."));
        for service in &mut file.services {
            if let ServiceImageSource::Archive(image) | ServiceImageSource::Binary(image) = &mut service.image
            {
                *image = directory.join(&*image);
            }
        }
        file.schedule = build_schedule(&file);
        Ok(file)
    }
}

fn build_schedule(file: &ChaosScenario) -> Vec<ScheduledFault> {
    let mut random = SmallRng::seed_from_u64(file.seed);
    let length = file.length.0;
    let mut all = Vec::new();
    for entry in &file.faults {
        let lasts = entry.lasts.map_or(Duration::ZERO, |time| time.0);
        let first = entry.at.or(entry.from).or(entry.every).map(|time| time.0);
        let times = std::iter::successors(first, |at| at.checked_add(entry.every?.0));
        for at in times.take_while(|at| *at < length) {
            if entry
                .probability
                .is_none_or(|probability| random.random_bool(probability.0))
            {
                all.push(ScheduledFault {
                    at,
                    fault: entry.fault,
                    target: entry.target.clone().unwrap_or_default(),
                    // A fault that would outlast the run is reverted at the end.
                    lasts: lasts.min(length.saturating_sub(at)),
                    settings: entry.settings(),
                });
            }
        }
    }
    all.sort_by_key(|scheduled| scheduled.at);
    all
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> anyhow::Result<ChaosScenario> {
        ChaosScenario::parse(text, Path::new("directory/scenario.yml"))
    }

    const COMPLETE_SCENARIO: &str = "
name: a whole one
cluster: {managers: 5, workers: 3}
timeouts: production
seed: 7
length: 1m
services:
  - {name: web, image: probe, replicas: 4, publish: 8080}
  - {name: own, image: {archive: own.tar}, environment: [A=b], command: [serve]}
faults:
  - {at: 5s, fault: kill, target: leader, for: 3s}
  - {every: 10s, from: 2s, probability: 50%, fault: pause, target: worker-1, for: 500ms}
  - {at: 20s, fault: rotate-root}
expect: {success_rate: 99.5%, recovery: 2s, restarts: 0}
";

    #[test]
    fn scenario_file_with_all_sections_is_parsed() {
        let scenario = parse(COMPLETE_SCENARIO).expect("the scenario is valid");
        assert_eq!((scenario.cluster.managers, scenario.cluster.workers), (5, 3));
        assert_eq!(scenario.timeouts.values(), HeartbeatTimeouts::DEFAULT);
        assert_eq!(scenario.length.0, Duration::from_secs(60));
        assert_eq!(
            scenario.services[1].image,
            ServiceImageSource::Archive("directory/own.tar".into())
        );
        assert_eq!(scenario.expect.success_rate.map(Percent::share), Some(0.995));
        let kinds = |name| {
            let schedule = scenario.schedule.iter();
            schedule
                .filter(|scheduled| scheduled.fault.to_string() == name)
                .count()
        };
        assert_eq!((kinds("kill"), kinds("rotate-root")), (1, 1));
        assert!((1..6).contains(&kinds("pause")), "{:?}", scenario.schedule);
        assert_eq!(
            scenario,
            parse(COMPLETE_SCENARIO).expect("the scenario is valid"),
            "the schedule depends only on the seed"
        );
        assert!(scenario.schedule.is_sorted_by_key(|scheduled| scheduled.at));
    }

    #[test]
    fn scenario_for_a_stack_is_the_same_after_it_is_written_and_read() {
        let text = "
name: services
length: 1m
faults:
  - {at: 1s, fault: kill-tasks, service: db, replicas: 1}
  - {at: 1500ms, fault: delay-traffic, service: web, destination: db, delay: 250ms, for: 2s}
  - {every: 5s, probability: 50%, fault: latency, delay: 1500us, loss: 0.5%, for: 1s}
  - {at: 9s, fault: redeploy, service: web}
  - {at: 9s, fault: kill, target: worker-1, for: 1s}
expect: {success_rate: 99.5%, downtime: 2s}
";
        let read =
            |text: &str| ChaosScenario::parse_for(Workload::Stack, text, Path::new("x.yml")).expect(text);
        let scenario = read(text);
        assert_eq!(
            read(&serde_json::to_string_pretty(&scenario).expect("JSON")),
            scenario
        );
        parse(&text.replace("expect", "# expect")).expect_err("only a stack's services take faults");
    }

    #[test]
    fn fault_is_rejected_if_a_key_is_missing_or_does_not_apply() {
        for (fault, part) in [
            ("kill-tasks", "requires a service"),
            ("kill-tasks, service: db, target: worker", "takes no target"),
            ("kill-tasks, service: db, replicas: 0", "`replicas` must be"),
            ("cut-traffic, service: web, for: 1s", "requires a destination"),
            ("cut-traffic, service: web, destination: db, for: 11m", "to 10m"),
            (
                "cut-traffic, service: web, destination: db, for: 1s, loss: 1%",
                "takes no `loss`",
            ),
            (
                "delay-traffic, service: web, destination: db, for: 1s",
                "requires a delay",
            ),
            ("redeploy", "requires a service"),
            ("rotate-root, service: web", "takes no `service`"),
            ("loss, delay: 1s, for: 1s", "takes no `delay`"),
            ("latency, delay: 11s, for: 1s", "at most 10s"),
        ] {
            let text = format!("{{name: x, length: 1h, faults: [{{at: 1s, fault: {fault}}}]}}");
            let error =
                ChaosScenario::parse_for(Workload::Stack, &text, Path::new("x.yml")).expect_err(fault);
            assert!(error.to_string().contains(part), "{fault}: {error}");
        }
    }

    #[test]
    fn example_scenarios_are_valid() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios");
        for entry in std::fs::read_dir(directory).expect("list the scenarios") {
            let path = entry.expect("read the entry").path();
            if path.is_file() {
                ChaosScenario::read(&path, Workload::Services).expect("the scenario is valid");
            }
        }
    }

    #[test]
    fn chaos_scenario_is_rejected_if_a_setting_does_not_apply_to_its_workload_type() {
        let each = |target| format!("{{at: 1s, fault: kill, target: {target}, for: 1s}}");
        for (setting, accepted, rejected) in [
            (
                "services: [{name: a, image: probe}]".into(),
                Workload::Services,
                Workload::Stack,
            ),
            ("expect: {hangs: 0}".into(), Workload::Stack, Workload::Services),
            (
                "expect: {downtime: 1s}".into(),
                Workload::Stack,
                Workload::Services,
            ),
            (
                "expect: {latency: 1s}".into(),
                Workload::Stack,
                Workload::Services,
            ),
            (
                format!("faults: [{}]", each("each-worker")),
                Workload::Stack,
                Workload::Services,
            ),
            (
                format!("faults: [{}]", each("each-node")),
                Workload::Stack,
                Workload::Services,
            ),
        ] {
            let text = format!("name: x\nlength: 5s\n{setting}\n");
            ChaosScenario::parse_for(accepted, &text, Path::new("x.yml")).expect(&text);
            ChaosScenario::parse_for(rejected, &text, Path::new("x.yml")).expect_err(&text);
        }
    }

    #[test]
    fn all_errors_in_a_scenario_file_are_reported_together() {
        let error = parse(
            "
name: wrong
length: 0s
cluster: {managers: 10, workers: 1}
services: [{name: chaos-x, image: probe}, {name: a, image: probe, publish: 80}, {name: a, image: probe, publish: 80}, {name: b, image: probe, replicas: 0}]
faults:
  - {fault: kill, target: leader, for: 1s}
  - {at: 1s, fault: drain, target: leader, for: 1s}
  - {at: 1s, fault: split, target: worker, for: 1s}
  - {at: 1s, fault: rotate-root, for: 1s}
  - {at: 1s, fault: ring, target: leader, for: 1s}
  - {at: 1s, fault: pause, target: leader}
  - {every: 1s, from: 20s, fault: pause, target: leader, for: 1s}
  - {at: 1s, fault: lose-store, target: all-managers, for: 1s}
",
        );
        let text = error.expect_err("the scenario is invalid").to_string();
        for part in [
            "length: must be between 1s",
            "1 to 9 managers",
            "begins with chaos-",
            "duplicate name a",
            "publishes a port",
            "exactly one of `at`",
            "applies only to workers",
            "applies only to managers",
            "takes no `for`",
            "takes no target",
            "requires `for`",
            "the first occurrence is after the end",
            "the loss of every store",
            "b must have 1 to 1000 replicas",
        ] {
            assert!(text.contains(part), "{part} is not in {text}");
        }
    }

    #[test]
    fn scenario_with_too_many_faults_or_an_endless_file_is_rejected() {
        let entry = "{every: 1s, fault: rotate-root}";
        parse(&format!("{{name: x, length: 24h, faults: [{entry}]}}")).expect("86,400 faults are allowed");
        let error =
            parse(&format!("{{name: x, length: 24h, faults: [{entry}, {entry}]}}")).expect_err("too many");
        assert!(error.to_string().contains("occurrences"), "{error}");
        let error = ChaosScenario::read(Path::new("/dev/zero"), Workload::Stack).expect_err("too large");
        assert!(error.to_string().contains("is larger than"), "{error}");
    }

    #[test]
    fn chaos_scenario_that_checks_request_success_must_publish_a_port() {
        let wanted = |services| {
            parse(&format!(
                "{{name: x, length: 5s, services: [{services}], expect: {{success_rate: 99%}}}}"
            ))
        };
        let error = wanted("{name: a, image: probe}").expect_err("no port is published");
        assert!(error.to_string().contains("expect: success_rate"), "{error}");
        wanted("{name: a, image: probe, publish: 80}").expect("the scenario is valid");
    }

    #[test]
    fn invalid_scenario_value_is_rejected_with_its_line_number() {
        for (text, part) in [
            ("name: x\nlength: 5s\nfaulst: []\n", "faulst"),
            ("name: x\nlength: 5 parsecs\n", "not a valid duration"),
            (
                "name: x\nlength: 5s\nfaults: [{at: 1s, fault: explode, for: 1s}]\n",
                "explode",
            ),
            (
                "name: x\nlength: 5s\nexpect: {success_rate: 101%}\n",
                "not a valid percentage",
            ),
            ("name: x\nname: y\nlength: 5s\n", "name"),
            (
                "name: x\nlength: 5s\nservices: [{name: a, image: nginx}]\n",
                "{stored: NAME}",
            ),
            (
                "name: x\nlength: 5s\nservices: [{name: a, image: probe, publish: 80800}]\n",
                "1 to 65535",
            ),
            (
                "name: x\nlength: 5s\nfaults: [{every: 1s, fault: pause, target: leader, for: 1s, probability: 150%}]\n",
                "not a valid probability",
            ),
        ] {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.contains(part) && error.contains("line"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn scenario_parser_does_not_panic_on_arbitrary_text(text in "\\PC{0,400}") {
            let _read = parse(&text); // neither panics nor takes long
        }

        #[test]
        fn scenario_parser_survives_mutated_file(at in 0..COMPLETE_SCENARIO.len(), byte in any::<u8>()) {
            let mut bytes = COMPLETE_SCENARIO.as_bytes().to_vec();
            bytes[at] = byte;
            if let Ok(text) = String::from_utf8(bytes) {
                let _read = parse(&text);
            }
        }
    }
}
