//! The machines of a life: their power switches, and what can be seen of them.

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use bulkhead_harness::client::Control;
use bulkhead_identity::key_file::KeyFile;
use bulkhead_platform::unix_socket;
use bulkhead_proto::wire::local_client::LocalClient;
use bulkhead_proto::wire::{GetLocalStatusRequest, Label, LocalStatus};
use bulkhead_raft::state::State;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use super::TICK;
use crate::counts::ChaosEventKind;
use crate::sim::record::SimRecorder;
use crate::sim::rng::SimRng;
use crate::wire::machines::SimDaemonMachine;

/// The time within which the cluster must return, or finish a command. It includes the waits of a node whose renewals
/// are rate limited, because a life has years of them in one minute.
const RETURN_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout of one attempt of a command.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_millis(400);

/// A machine, which is off and in no cluster at first.
pub(super) struct LifeMachine {
    pub(super) daemon: Rc<SimDaemonMachine>,
    /// The address that it advertises if it is a manager.
    pub(super) address: String,
    /// The power switch. It takes effect before the next step of the simulation.
    pub(super) is_on: Cell<bool>,
    /// Whether the cluster must list this machine.
    pub(super) is_member: Cell<bool>,
    /// Whether a command has given the daemon a reason to exit once.
    pub(super) may_exit: Cell<bool>,
}

impl LifeMachine {
    pub(super) fn new(daemon: Rc<SimDaemonMachine>, address: String) -> Self {
        Self {
            daemon,
            address,
            is_on: Cell::new(false),
            is_member: Cell::new(false),
            may_exit: Cell::new(false),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.daemon.name
    }

    pub(super) fn is_manager(&self) -> bool {
        self.daemon.is_manager()
    }

    /// Returns the label that this machine's node must keep.
    pub(super) fn label(&self) -> Label {
        Label {
            key: "rack".into(),
            value: self.name().to_owned(),
        }
    }

    pub(super) fn keys(&self) -> anyhow::Result<KeyFile> {
        Ok(KeyFile::load(&self.daemon.key_file())?)
    }

    pub(super) fn local(&self) -> LocalClient<Channel> {
        LocalClient::new(unix_socket::connect(&self.daemon.socket()))
    }

    pub(super) async fn status(&self) -> anyhow::Result<LocalStatus> {
        Ok(self
            .local()
            .get_status(GetLocalStatusRequest {})
            .await?
            .into_inner())
    }

    /// Returns an error about this machine, with its last warnings.
    pub(super) fn stuck(&self, problem: impl fmt::Display) -> anyhow::Error {
        anyhow!("{} {problem}{}", self.name(), self.last_warnings())
    }

    /// Returns the daemon's last warnings, each after a line break.
    pub(super) fn last_warnings(&self) -> String {
        let warnings = self.daemon.host.warnings.borrow();
        Vec::from_iter(
            warnings
                .iter()
                .map(|line| format!("\n    {}: {line}", self.name())),
        )
        .concat()
    }
}

/// The machines of a life, with the managers first.
pub(super) struct LifeCluster {
    pub(super) record: SimRecorder,
    pub(super) machines: Vec<LifeMachine>,
    pub(super) rng: SimRng,
}

impl LifeCluster {
    pub(super) fn new(record: SimRecorder, machines: Vec<LifeMachine>) -> Self {
        let rng = SimRng::new(record.plan.seed, 9);
        Self {
            record,
            machines,
            rng,
        }
    }

    pub(super) fn members(&self) -> Vec<&LifeMachine> {
        Vec::from_iter(self.machines.iter().filter(|machine| machine.is_member.get()))
    }

    /// Returns the members that are managers, whether they are on or off.
    pub(super) fn managers(&self) -> Vec<&LifeMachine> {
        Vec::from_iter(self.members().into_iter().filter(|machine| machine.is_manager()))
    }

    /// Returns the machines for workers. The first has the volume.
    pub(super) fn workers(&self) -> Vec<&LifeMachine> {
        Vec::from_iter(self.machines.iter().filter(|machine| !machine.is_manager()))
    }

    /// Returns the running manager that has the newest state.
    pub(super) fn manager(&self) -> anyhow::Result<&LifeMachine> {
        let managers = self.managers().into_iter();
        let running = managers.filter_map(|machine| Some((machine.daemon.replica()?.index(), machine)));
        let newest = running.max_by_key(|(index, _)| *index);
        newest.map(|(_, machine)| machine).context("no manager runs")
    }

    pub(super) fn state(&self) -> anyhow::Result<State> {
        let replica = self.manager()?.daemon.replica();
        Ok(replica.context("no manager runs")?.state())
    }

    /// Returns the root CA certificate. Fails during a rotation.
    pub(super) fn root(&self) -> anyhow::Result<Vec<u8>> {
        let state = self.state()?;
        let cluster = state.cluster().context("the state is empty")?;
        if let Some(rotation) = &cluster.rotation {
            let phase = rotation.phase();
            return Err(self.stuck(format_args!("the root CA rotation stays in the phase {phase:?}")));
        }
        Ok(cluster.root_certificate.clone())
    }

    /// Connects to the API as root on a manager.
    pub(super) fn control(&self) -> anyhow::Result<Control> {
        Ok(Control::new(unix_socket::connect(
            &self.manager()?.daemon.socket(),
        )))
    }

    /// Returns an error that no single machine explains, with the last warnings of all members.
    pub(super) fn stuck(&self, problem: impl fmt::Display) -> anyhow::Error {
        let warnings = Vec::from_iter(self.members().into_iter().map(LifeMachine::last_warnings));
        anyhow!("{problem}{}", warnings.concat())
    }

    /// Cuts the power of these machines at the same moment.
    pub(super) async fn power_off(&self, machines: &[&LifeMachine]) {
        for machine in machines {
            self.record.note(format_args!("{} loses power", machine.name()));
            self.record.count(ChaosEventKind::PowerLosses);
            machine.is_on.set(false);
        }
        sleep(TICK * 2).await;
    }

    /// Boots these machines one after another, in a random order.
    pub(super) async fn power_on(&self, machines: &[&LifeMachine]) {
        let mut machines = machines.to_vec();
        self.rng.shuffle(&mut machines);
        for machine in machines {
            machine.is_on.set(true);
            sleep(TICK * 2 + self.rng.micros(0, 300_000)).await;
        }
    }
}

/// Repeats `attempt` until it succeeds. After [`RETURN_TIMEOUT`], returns its last error as the reason why `what` has
/// failed.
pub(super) async fn retry<T>(
    what: &str,
    mut attempt: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + RETURN_TIMEOUT;
    loop {
        let result = once(what, attempt()).await;
        if result.is_ok() || Instant::now() >= deadline {
            return result;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Makes one attempt with a timeout. The attempt is boxed, because the futures of RPCs are large.
pub(super) fn once<T>(
    what: &str,
    attempt: impl Future<Output = anyhow::Result<T>>,
) -> impl Future<Output = anyhow::Result<T>> {
    let attempt = Box::pin(attempt);
    async move {
        let result = timeout(ATTEMPT_TIMEOUT, attempt)
            .await
            .context("timed out")
            .flatten();
        result.with_context(|| format!("{what} has failed"))
    }
}
