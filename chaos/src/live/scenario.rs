//! Scenarios: the services, faults and expectations of a run. Users write them in YAML, and plans draw them from a seed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use serde::{Deserialize, Deserializer, Serialize, de};

use super::Plan;
use super::fault::{Does, Fault, Strike, TARGETS, Target, Whom};

/// Bytes of a scenario's file.
const FILE_BYTES: u64 = 1 << 20;
/// A run is no longer than a day.
const LENGTH: Duration = Duration::from_secs(24 * 60 * 60);
/// Strikes of one run.
const STRIKES: usize = 100_000;
const FAULTS: usize = 1_000;
const SERVICES: usize = 32;
const REPLICAS: u32 = 1_000;
const NODES: std::ops::RangeInclusive<u8> = 1..=9;
const WORKERS: std::ops::RangeInclusive<u8> = 0..=32;

/// Reads a text as one value; what is none is refused with an example of one.
fn read<'de, D: Deserializer<'de>, T>(
    deserializer: D,
    value: impl FnOnce(&str) -> Option<T>,
    refusal: &str,
) -> Result<T, D::Error> {
    let text = String::deserialize(deserializer)?;
    value(&text).ok_or_else(|| de::Error::custom(format!("'{text}' is no {refusal}")))
}

/// A time as people write it: `500ms`, `10s`, `1m 30s`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(crate) struct Time(pub(super) Duration);

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let time = |text: &str| Duration::try_from(text.parse::<jiff::SignedDuration>().ok()?).ok();
        read(deserializer, time, "time: write one like 500ms, 10s or 2m").map(Self)
    }
}

/// The number before a percent sign.
fn percent(text: &str) -> Option<f64> {
    text.strip_suffix('%')?.trim().parse().ok()
}

/// A share: `99.5%`.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd, Serialize)]
pub(crate) struct Percent(f64);

impl Percent {
    /// The share, from 0 to 1.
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
        let share = |text: &str| percent(text).filter(|it| (0.0..=100.0).contains(it));
        read(deserializer, share, "share: write one like 99% or 99.9%").map(Self)
    }
}

/// Of a strike: `0.5`, or `50%`.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Chance(f64);

impl<'de> Deserialize<'de> for Chance {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let chance = |text: &str| {
            let share = percent(text).map(|it| it / 100.0);
            let chance = share.or_else(|| text.parse().ok());
            chance.filter(|it| *it > 0.0 && *it <= 1.0)
        };
        let refusal = "probability: write one like 0.5 or 50%, above 0 and at most 1";
        read(deserializer, chance, refusal).map(Self)
    }
}

/// A port that something can listen at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Port(pub(super) u16);

impl<'de> Deserialize<'de> for Port {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let port = |text: &str| text.parse().ok().filter(|port| *port > 0);
        read(deserializer, port, "port: 1 to 65535").map(Self)
    }
}

/// What runs in a cluster, what is done to it, and what is expected then. It is read from a file, or drawn from a plan.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    pub(super) name: String,
    /// The size of the cluster, where one is made for it.
    #[serde(default)]
    pub(crate) cluster: Nodes,
    /// What is left to chance is drawn from this.
    #[serde(default)]
    pub(super) seed: u64,
    pub(super) length: Time,
    #[serde(default)]
    pub(super) services: Vec<Service>,
    /// Faults as the file has them; `strikes` follows from these.
    #[serde(default)]
    faults: Vec<FaultEntry>,
    /// What is done, in order.
    #[serde(skip)]
    pub(crate) strikes: Vec<Strike>,
    #[serde(default)]
    pub(super) expect: Expect,
}

/// How many nodes a cluster has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Nodes {
    pub(crate) managers: u8,
    pub(crate) workers: u8,
}

impl Default for Nodes {
    fn default() -> Self {
        Self {
            managers: 3,
            workers: 2,
        }
    }
}

/// A service of a run. What is not named is as [`Service::probe`] has it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Service {
    pub(crate) name: String,
    pub(super) image: Image,
    /// How many of it run.
    #[serde(default = "one")]
    pub(crate) replicas: u32,
    /// The port of each node with a replica, if it is to be reached; requests are made to it during the run.
    pub(crate) publish: Option<Port>,
    /// The path that is asked for.
    #[serde(default = "first_page")]
    pub(super) path: String,
    /// The services that it calls, and those that may call it.
    #[serde(default)]
    pub(super) calls: Vec<String>,
    /// See `calls`.
    #[serde(default)]
    pub(super) allow_from: Vec<String>,
    /// The port that the program listens at.
    #[serde(default = "http")]
    pub(super) port: Port,
    /// NAME=value.
    #[serde(default)]
    pub(super) environment: Vec<String>,
    /// What runs in place of the image's own command.
    #[serde(default)]
    pub(super) command: Vec<String>,
    /// Whether it uses a secret whose value is looked for afterwards.
    #[serde(skip)]
    pub(super) canary: bool,
    /// Whether it runs on the first worker alone.
    #[serde(skip)]
    pub(crate) pinned: bool,
}

fn one() -> u32 {
    1
}

fn first_page() -> String {
    "/".to_owned()
}

fn http() -> Port {
    Port(80)
}

impl Service {
    /// The web server that comes with this program, with a secret.
    fn probe(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            image: Image::Probe,
            replicas: 4,
            publish: Some(Port(8080)),
            path: first_page(),
            calls: Vec::new(),
            allow_from: Vec::new(),
            port: http(),
            environment: Vec::new(),
            command: Vec::new(),
            canary: true,
            pinned: false,
        }
    }
}

/// Where a service's image comes from.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "ImageWords")]
pub(super) enum Image {
    /// A web server that comes with this program.
    Probe,
    /// One that the cluster has.
    Stored(String),
    /// An OCI layout, folder or tar.
    Archive(PathBuf),
    /// A static program.
    Program(PathBuf),
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum ImageWords {
    Name(String),
    From(BTreeMap<String, String>),
}

impl TryFrom<ImageWords> for Image {
    type Error = String;

    fn try_from(words: ImageWords) -> Result<Self, Self::Error> {
        const FORMS: &str = "write {stored: NAME} for one that the cluster has, {archive: FILE} for an OCI layout, {program: FILE} for a static program";
        match words {
            ImageWords::Name(name) if name == "probe" => Ok(Self::Probe),
            ImageWords::Name(name) => Err(format!("the only built-in image is probe, not '{name}': {FORMS}")),
            ImageWords::From(from) => match from.into_iter().collect::<Vec<_>>().as_slice() {
                [(kind, what)] if kind == "stored" => Ok(Self::Stored(what.clone())),
                [(kind, what)] if kind == "archive" => Ok(Self::Archive(what.into())),
                [(kind, what)] if kind == "program" => Ok(Self::Program(what.into())),
                _ => Err(format!("an image is probe or comes from one place: {FORMS}")),
            },
        }
    }
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
struct FaultEntry {
    fault: Fault,
    target: Option<Target>,
    at: Option<Time>,
    every: Option<Time>,
    from: Option<Time>,
    probability: Option<Chance>,
    #[serde(rename = "for")]
    lasts: Option<Time>,
}

/// What a scenario expects, beyond the rules that always hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Expect {
    /// Of all requests to its services at least this share is answered.
    pub(super) answered: Option<Percent>,
    /// No fault keeps writes unacknowledged for longer.
    pub(super) recovery: Option<Time>,
    /// So many tasks of its services end during the run, at most.
    pub(super) restarts: Option<u64>,
}

impl Scenario {
    /// The scenario of a plan: its strikes, a published web server, and a service whose secret only the first worker may have.
    pub(crate) fn drawn(plan: Plan, seed: u64, length: Duration) -> Self {
        let mut vault = Service::probe("vault");
        (vault.replicas, vault.publish, vault.pinned) = (1, None, true);
        Self {
            name: plan.to_string(),
            seed,
            length: Time(length),
            services: vec![Service::probe("web"), vault],
            strikes: plan.strikes(seed, length),
            ..Self::default()
        }
    }

    pub(super) fn service_names(&self) -> Vec<String> {
        self.services.iter().map(|it| it.name.clone()).collect()
    }

    /// How many tasks run when all is well.
    pub(super) fn replicas(&self) -> usize {
        self.services.iter().map(|it| it.replicas as usize).sum()
    }

    /// Reads a file; paths in it are from its own folder.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Self> {
        let shown = path.display();
        let unreadable = || format!("could not read {shown}");
        let length = std::fs::metadata(path).with_context(unreadable)?.len();
        anyhow::ensure!(length <= FILE_BYTES, "{shown} has more than {FILE_BYTES} bytes");
        let scenario = Self::parse(&std::fs::read_to_string(path).with_context(unreadable)?, path)?;
        let missing = |it: &Service| match &it.image {
            Image::Archive(image) | Image::Program(image) if !image.exists() => {
                let name = &it.name;
                let image = image.display();
                Some(format!("services: the image of {name}: no {image}"))
            }
            _ => None,
        };
        let mistakes: Vec<String> = scenario.services.iter().filter_map(missing).collect();
        anyhow::ensure!(mistakes.is_empty(), "{shown}: {}", mistakes.join("; "));
        Ok(scenario)
    }

    /// Reads the text of a file.
    ///
    /// # Errors
    /// It is no YAML, has keys or values that are not known, or says what cannot be: all that is wrong is named.
    pub fn parse(text: &str, path: &Path) -> anyhow::Result<Self> {
        let file: Result<Self, _> = serde_saphyr::from_str(text);
        let mut file = file.map_err(|error| anyhow::anyhow!("{}: {error}", path.display()))?;
        let mistakes = mistakes(&file);
        anyhow::ensure!(mistakes.is_empty(), "{}: {}", path.display(), mistakes.join("; "));
        let folder = path.parent().unwrap_or(Path::new("."));
        for service in &mut file.services {
            if let Image::Archive(image) | Image::Program(image) = &mut service.image {
                *image = folder.join(&*image);
            }
        }
        file.strikes = strikes(&file);
        Ok(file)
    }
}

fn mistakes(file: &Scenario) -> Vec<String> {
    let mut all = Vec::new();
    let length = file.length.0;
    if length < Duration::from_secs(1) || length > LENGTH {
        all.push("length: from 1s to 24h".to_owned());
    }
    if !NODES.contains(&file.cluster.managers) {
        all.push(format!("cluster: {} to {} managers", NODES.start(), NODES.end()));
    }
    if !WORKERS.contains(&file.cluster.workers) {
        all.push(format!("cluster: at most {} workers", WORKERS.end()));
    }
    if file.services.len() > SERVICES {
        all.push(format!("services: at most {SERVICES}"));
    }
    if file.faults.len() > FAULTS {
        all.push(format!("faults: at most {FAULTS}"));
    }
    all.extend(mistakes_of_services(&file.services));
    if file.expect.answered.is_some() && file.services.iter().all(|it| it.publish.is_none()) {
        all.push(
            "expect: answered counts requests to published ports, and no service publishes one".to_owned(),
        );
    }
    for (number, one) in (1..).zip(&file.faults) {
        let wrong = |what: String| format!("faults: number {number}, {}: {what}", one.fault);
        all.extend(mistakes_of_fault(one, length).into_iter().map(wrong));
    }
    all
}

fn mistakes_of_services(services: &[Service]) -> Vec<String> {
    let mut all = Vec::new();
    let (mut names, mut ports) = (BTreeSet::new(), BTreeSet::new());
    for one in services {
        let name = &one.name;
        let mut wrong = |what: String| all.push(format!("services: {what}"));
        if !names.insert(name) {
            wrong(format!("two are called {name}"));
        }
        if name.starts_with("chaos-") {
            wrong(format!("{name} begins with chaos-, which this program reserves"));
        }
        if one.publish.is_some_and(|port| !ports.insert(port)) {
            wrong(format!("{name} publishes a port that another one has"));
        }
        if one.replicas == 0 || one.replicas > REPLICAS {
            wrong(format!("{name} has 1 to {REPLICAS} replicas"));
        }
        if !one.path.starts_with('/') || one.path.contains(char::is_whitespace) {
            wrong(format!(
                "the path of {name} must begin with / and have no blanks, like /health"
            ));
        }
        if one.environment.iter().any(|it| !it.contains('=')) {
            wrong(format!("the environment of {name} must be a list of NAME=value"));
        }
    }
    all
}

fn mistakes_of_fault(one: &FaultEntry, length: Duration) -> Vec<String> {
    let mut all = Vec::new();
    let mut wrong = |what: &str| all.push(what.to_owned());
    match (one.at, one.every) {
        (None, None) | (Some(_), Some(_)) => wrong("it comes either `at` a time or `every` so often"),
        (Some(at), None) if at.0 >= length => wrong("it comes after the end"),
        (None, Some(every)) if every.0 < Duration::from_millis(100) => {
            wrong("`every` must be at least 100ms")
        }
        _ => {}
    }
    match (one.from, one.every) {
        (Some(_), None) => wrong("`from` goes with `every`"),
        (from, Some(every)) if from.unwrap_or(every).0 >= length => {
            wrong("the first one comes after the end")
        }
        _ => {}
    }
    match (one.lasts, one.fault.is_over_at_once()) {
        (Some(_), true) => wrong("it is over at once, so it has no `for`"),
        (None, false) => wrong("it lasts `for` some time"),
        (Some(lasts), false) if lasts.0 > length => wrong("it lasts longer than the scenario"),
        _ => {}
    }
    match (&one.target, one.fault.whom) {
        (Some(_), Whom::All) => wrong("it strikes the whole cluster, so it has no target"),
        (None, Whom::All) => {}
        (None, _) => wrong(&format!("it has a target: {TARGETS}")),
        (Some(Target::Worker), Whom::Manager) => wrong("it is for managers"),
        (Some(Target::Node(_) | Target::Worker), _) => {}
        (Some(_), Whom::Worker) => wrong("it is for workers"),
        (Some(Target::AllManagers), _) if one.fault.is_of_network() => {
            wrong("a fault of the network has one node as its target");
        }
        (Some(Target::AllManagers), _) if matches!(one.fault.does, Does::LosesStore) => {
            wrong("no cluster comes back from the loss of every store: it has one manager as its target");
        }
        (Some(_), _) => {}
    }
    let often = |every: Time| length.as_nanos() / every.0.as_nanos().max(1);
    if one.every.is_some_and(|every| often(every) > STRIKES as u128) {
        wrong("it comes too often");
    }
    all
}

fn strikes(file: &Scenario) -> Vec<Strike> {
    let mut random = SmallRng::seed_from_u64(file.seed);
    let length = file.length.0;
    let mut all = Vec::new();
    for one in &file.faults {
        let lasts = one.lasts.map_or(Duration::ZERO, |it| it.0);
        let first = one.at.or(one.from).or(one.every).map(|it| it.0);
        let times = std::iter::successors(first, |at| at.checked_add(one.every?.0));
        for at in times.take_while(|at| *at < length) {
            if one.probability.is_none_or(|it| random.random_bool(it.0)) {
                all.push(Strike {
                    at,
                    fault: one.fault,
                    target: one.target.clone().unwrap_or_default(),
                    // What lasts until after the end is taken back at the end.
                    lasts: lasts.min(length.saturating_sub(at)),
                });
            }
        }
    }
    all.sort_by_key(|strike| strike.at);
    all.truncate(STRIKES);
    all
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(text: &str) -> anyhow::Result<Scenario> {
        Scenario::parse(text, Path::new("folder/scenario.yml"))
    }

    const WHOLE: &str = "
name: a whole one
cluster: {managers: 5, workers: 3}
seed: 7
length: 1m
services:
  - {name: web, image: probe, replicas: 4, publish: 8080}
  - {name: own, image: {archive: own.tar}, environment: [A=b], command: [serve]}
faults:
  - {at: 5s, fault: kill, target: leader, for: 3s}
  - {every: 10s, from: 2s, probability: 50%, fault: pause, target: worker-1, for: 500ms}
  - {at: 20s, fault: rotate-root}
expect: {answered: 99.5%, recovery: 2s, restarts: 0}
";

    #[test]
    fn a_whole_scenario_is_what_it_says() {
        let scenario = parse(WHOLE).expect("sound");
        assert_eq!((scenario.cluster.managers, scenario.cluster.workers), (5, 3));
        assert_eq!(scenario.length.0, Duration::from_secs(60));
        assert_eq!(
            scenario.services[1].image,
            Image::Archive("folder/own.tar".into())
        );
        assert_eq!(scenario.expect.answered.map(Percent::share), Some(0.995));
        let kinds = |name| {
            let strikes = scenario.strikes.iter();
            strikes.filter(|it| it.fault.to_string() == name).count()
        };
        assert_eq!((kinds("kill"), kinds("rotate-root")), (1, 1));
        assert!((1..6).contains(&kinds("pause")), "{:?}", scenario.strikes);
        assert_eq!(scenario, parse(WHOLE).expect("sound"), "chance is the seed's");
        assert!(scenario.strikes.is_sorted_by_key(|it| it.at));
    }

    #[test]
    fn every_mistake_is_said_at_once() {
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
        let text = error.expect_err("wrong").to_string();
        for part in [
            "length: from 1s",
            "1 to 9 managers",
            "begins with chaos-",
            "two are called a",
            "publishes a port",
            "either `at`",
            "it is for workers",
            "it is for managers",
            "so it has no `for`",
            "so it has no target",
            "it lasts `for`",
            "the first one comes after the end",
            "the loss of every store",
            "b has 1 to 1000 replicas",
        ] {
            assert!(text.contains(part), "{part} is not in {text}");
        }
    }

    #[test]
    fn requests_are_expected_only_where_some_are_made() {
        let wanted = |services| {
            parse(&format!(
                "{{name: x, length: 5s, services: [{services}], expect: {{answered: 99%}}}}"
            ))
        };
        let error = wanted("{name: a, image: probe}").expect_err("nobody is asked");
        assert!(error.to_string().contains("expect: answered"), "{error}");
        wanted("{name: a, image: probe, publish: 80}").expect("sound");
    }

    #[test]
    fn what_is_not_known_is_refused_with_its_place() {
        for (text, part) in [
            ("name: x\nlength: 5s\nfaulst: []\n", "faulst"),
            ("name: x\nlength: 5 parsecs\n", "no time"),
            (
                "name: x\nlength: 5s\nfaults: [{at: 1s, fault: explode, for: 1s}]\n",
                "explode",
            ),
            ("name: x\nlength: 5s\nexpect: {answered: 101%}\n", "no share"),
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
                "no probability",
            ),
        ] {
            let error = parse(text).expect_err(text).to_string();
            assert!(error.contains(part) && error.contains("line"), "{error}");
        }
    }

    proptest! {
        #[test]
        fn any_text_is_refused_or_read(text in "\\PC{0,400}") {
            let _read = parse(&text); // neither panics nor takes long
        }

        #[test]
        fn a_changed_scenario_is_refused_or_read(at in 0..WHOLE.len(), byte in any::<u8>()) {
            let mut bytes = WHOLE.as_bytes().to_vec();
            bytes[at] = byte;
            if let Ok(text) = String::from_utf8(bytes) {
                let _read = parse(&text);
            }
        }
    }
}
