//! Runs one campaign: starts the cluster, injects and undoes faults while clients use it, checks the result,
//! and removes the cluster.

use std::cell::Cell;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use bulkhead_lab::capture::Capture;
use bulkhead_lab::client::Managers;
use bulkhead_lab::{claims_of, status, system};
use bulkhead_proto::wire::Kind;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, Ground};
use super::driver::Driver;
use super::fault::must_be_there;
use super::journal::{Journal, PREFIX, Undo};
use super::judge::Run;
use super::record::{Record, What};
use super::scenario::Scenario;
use super::workload::{self, Made, PAUSE};
use super::{canary, logs, micros, report};
use crate::client::{REGISTERS, make_registers, register_name};
use crate::report::Verdict;
use crate::rules::{Rule, Violation};
use crate::settled::{SERVES, SETTLES, look};

const INTERRUPTED: &str = "interrupted; everything was taken back";

/// A scenario, the cluster that it is played on, and the folders of the run.
#[derive(Debug)]
pub(crate) struct Campaign {
    pub(crate) scenario: Scenario,
    pub(crate) ground: Ground,
    /// The folder of the report.
    pub(crate) report: PathBuf,
    /// The folder of the journal.
    pub(crate) state: PathBuf,
    /// Where the cluster's folder is made.
    pub(crate) below: PathBuf,
    /// The command that runs this again.
    pub(crate) replay: String,
}

/// Whether a run is to end before its time.
#[derive(Debug, Default)]
pub(super) struct Stop {
    /// The cluster is up: the run itself takes back what was done to it.
    up: Cell<bool>,
    asked: Cell<bool>,
}

impl Stop {
    /// Asks for it; whether the run will do so by itself.
    fn ask(&self) -> bool {
        self.up.get() && !self.asked.replace(true)
    }

    /// Fails once it was asked for.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(!self.asked.get(), INTERRUPTED);
        Ok(())
    }
}

impl Campaign {
    /// Runs it, writes its report, and prints meanwhile what it does.
    ///
    /// # Errors
    /// Where the cluster cannot be made or reached, this program cannot do what it should, or a signal ended it. Everything
    /// was taken back then, or is in the journal ([`super::clean_up`]).
    pub(crate) async fn run(&self) -> anyhow::Result<Verdict> {
        // Known before the run, whose result would be lost.
        let folder = self.report.display();
        fs::create_dir_all(&self.report)
            .with_context(|| format!("no report can be written into {folder}"))?;
        let mut journal = Journal::begin(&self.state)?;
        let below = tempfile::Builder::new().prefix(PREFIX).tempdir_in(&self.below);
        let below =
            below.with_context(|| format!("could not make a folder below {}", self.below.display()))?;
        let below = below.keep();
        fs::set_permissions(&below, fs::Permissions::from_mode(0o711))?;
        let (mut terminate, mut interrupt) =
            (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        let stop = Stop::default();
        let mut work = Box::pin(self.with_cluster(&below, &mut journal, &stop));
        let ran = loop {
            tokio::select! {
                biased;
                _ = terminate.recv() => {}
                _ = interrupt.recv() => {}
                ran = &mut work => break ran,
            }
            // Where nothing is up yet, and with the second signal, the journal alone takes back what there is.
            if !stop.ask() {
                break Err(anyhow::anyhow!(INTERRUPTED));
            }
        };
        drop(work);
        let ended = journal.end();
        if below.exists() {
            fs::remove_dir_all(&below).with_context(|| format!("could not remove {}", below.display()))?;
        }
        let mut run = ran?;
        ended.context("not everything was taken back; `bulkhead-chaos cleanup` tries again")?;
        // Docker says what it could not remove, and others' clusters stay.
        if matches!(self.ground, Ground::Namespaces { .. }) {
            for evidence in left(&below, &run.groups) {
                run.broke(Rule::NothingIsLeft, evidence);
            }
        }
        report::write(self, &run).with_context(|| format!("could not write the report into {folder}"))
    }

    /// Makes or finds the cluster, plays the scenario on it, and leaves one that stays as it was.
    async fn with_cluster(&self, below: &Path, journal: &mut Journal, stop: &Stop) -> anyhow::Result<Run> {
        if self.ground.is_temporary() {
            println!("the cluster comes up");
            let folder = below.to_owned();
            journal.before(Undo::Remove { folder })?;
        }
        let mut cluster = Cluster::at(&self.ground, below, journal).await?;
        must_be_lab(&mut cluster.client()?).await?;
        must_be_there(&self.scenario.strikes, &cluster.names(0..cluster.nodes.len()))?;
        stop.up.set(true);
        let record = Arc::new(Record::begin(&cluster.nodes));
        let mut made = Made::new();
        let ran = self.play(&mut cluster, &record, journal, stop, &mut made).await;
        if !self.ground.is_temporary() {
            let secret = |name: &String| (Kind::Secret, name.clone());
            made.extend(record.history.did().made.keys().map(secret));
            workload::tidy(&cluster, made).await?;
        }
        ran // a temporary cluster ends here; the journal has what else is to be taken back
    }

    /// Deploys the services, breaks and mends the cluster, and judges what was seen.
    async fn play(
        &self,
        cluster: &mut Cluster,
        record: &Arc<Record>,
        journal: &mut Journal,
        stop: &Stop,
        made: &mut Made,
    ) -> anyhow::Result<Run> {
        let scenario = &self.scenario;
        // Before the capture: the frames of this upload can hold no secret, and must not count as coverage.
        workload::store_probe(cluster, made).await?;
        let canaries = canary::canaries(&scenario.services)?;
        // Frames are looked at from before the secrets are stored, where the network is this program's own.
        let needles: Vec<_> = canaries.iter().map(|it| it.needles.clone()).collect();
        let looks = matches!(self.ground, Ground::Namespaces { .. }) && !needles.is_empty();
        let capture = looks.then(|| Capture::begin(needles)).transpose()?;
        workload::deploy(cluster, &scenario.services, &canaries, made).await?;
        workload::until_running(cluster, scenario, stop).await?;
        let began = jiff::Timestamp::now();
        made.extend((0..REGISTERS).map(|it| (Kind::Service, register_name(it))));
        make_registers(&mut cluster.control()?, &record.history).await?;
        println!(
            "{} managers and {} workers are up, {} strikes in {} s",
            cluster.managers(),
            cluster.nodes.len() - cluster.managers(),
            scenario.strikes.len(),
            scenario.length.0.as_secs()
        );

        let mut driver = Driver::new(cluster, journal, record, scenario.seed)?;
        let mut clients = workload::clients(driver.cluster, scenario, record)?;
        let struck = driver.run(&scenario.strikes, scenario.length.0, stop).await;
        let healed = driver.heal().await;
        struck.and(healed).and(stop.check())?;
        record.event(What::AllIsWell);
        println!("every fault is taken back");
        settle(&mut driver, scenario, record).await?;
        clients.shutdown().await;

        let secrets = workload::secrets(driver.cluster).await;
        let mut run = Run {
            done: std::mem::take(&mut driver.done),
            nodes: record.nodes.clone(),
            seen: std::mem::take(&mut record.seen()),
            elapsed_us: record.now_us(),
            groups: cluster.groups(),
            ..Run::default()
        };
        run.judge(&record.history.did(), secrets);
        run.compare(&scenario.expect);
        let folder = self.report.join("logs");
        let handshakes = logs::keep(cluster, &run.nodes, &folder, began).await?;
        run.seen.events.extend(handshakes);
        run.captured = capture.map(Capture::end).transpose()?;
        let mut leaks: Vec<_> = run.captured.iter().flat_map(|it| it.findings.clone()).collect();
        leaks.extend(canary::leaks(&canaries, cluster, folder).await?);
        for leak in leaks {
            let evidence = format!("{} at {} of {}", leak.form, leak.at, leak.place);
            run.broke(Rule::SecretsStaySecret, evidence);
        }
        run.untested_if(canaries.is_empty(), &[Rule::SecretsStaySecret]);
        Ok(run)
    }
}

/// Faults are for clusters that were made for them.
async fn must_be_lab(managers: &mut Managers) -> anyhow::Result<()> {
    let mut last = None;
    for at in 0..managers.count() {
        match status(&mut managers.control(at)?).await {
            Ok(status) if status.lab => return Ok(()),
            Ok(_) => bail!(
                "this cluster was not made with --lab, so nothing in it is broken on purpose; \
                 `bulkhead cluster init --lab` and `bulkhead dev up` make one that may be"
            ),
            Err(error) => last = Some(error.message().to_owned()),
        }
    }
    bail!("no manager answers: {}", last.unwrap_or_default())
}

/// Waits until all is as it should be once every fault is taken back, and notes in the history what is not in time.
async fn settle(driver: &mut Driver<'_>, scenario: &Scenario, record: &Record) -> anyhow::Result<()> {
    let start = Instant::now();
    let healed = record.now_us();
    let history = &record.history;
    let mut managers = driver.cluster.client()?;
    let names = scenario.service_names();
    let first_write = || {
        let did = history.did();
        let after = did.acks.iter().filter(|ack| ack.sent_us >= healed);
        after.map(|ack| ack.done_us - healed).min()
    };
    let (wrong, served) = loop {
        driver.look().await?;
        let wrong = look(&mut managers, &names, scenario.replicas()).await.err();
        let served = first_write();
        if start.elapsed() > SETTLES || wrong.is_none() && served.is_some() {
            break (wrong, served);
        }
        sleep(PAUSE).await;
    };
    match served {
        Some(took) if took <= micros(SERVES) => {}
        Some(took) => {
            let evidence = format!("the first write took {} ms", took / 1_000);
            let late = Violation::new(Rule::ServesAgain, healed + took, evidence);
            history.did().broken.push(late);
        }
        None => {
            let evidence = format!("no write was served within {} s", SETTLES.as_secs());
            history.broke(Rule::ServesAgain, evidence);
        }
    }
    if let Some((rule, evidence)) = wrong {
        history.broke(rule, evidence);
    }
    Ok(())
}

/// What is left of a cluster that was removed.
fn left(below: &Path, groups: &[PathBuf]) -> Vec<String> {
    let text = below.to_string_lossy();
    let mut pids = system::processes();
    pids.retain(|pid| system::words(*pid).iter().any(|word| word.contains(&*text)));
    let mut found: Vec<String> = pids.iter().map(|pid| format!("process {pid}")).collect();
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let mounts = mounts.lines().filter(|line| line.contains(&*text));
    found.extend(mounts.map(|line| format!("mount {line}")));
    found.extend(below.exists().then(|| format!("folder {text}")));
    let claims = claims_of(below);
    found.extend(claims.iter().map(|it| format!("claim {}", it.display())));
    let groups = groups.iter().filter(|it| it.exists());
    found.extend(groups.map(|it| format!("control group {}", it.display())));
    found
}
