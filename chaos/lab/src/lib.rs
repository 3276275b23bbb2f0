//! A cluster of real programs on this machine: started, joined, killed, started again, and removed whatever happens.
//!
//! Managers run as users of their own without any privilege, workers under the launcher's root, each on an address of its
//! own, as the tour and an operator start them. Everything lies in one folder.

pub mod capture;
pub mod client;
pub mod clock;
pub mod descriptors;
mod groups;
mod machine;
pub mod namespace;
pub mod scan;
pub mod system;
#[cfg(test)]
mod testing;
pub mod tool;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bulkhead_proto::wire::{
    ClusterStatus, GetClusterStatusRequest, Kind, ListRequest, Node, NodeStatus, Role,
};
use futures::future::try_join_all;
use nix::mount::{MntFlags, umount2};
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use tokio::time::Instant;

use client::{Control, Operator, until};
pub use groups::{claims_of, groups_of, remove_claims, remove_groups};
pub use machine::Machine;
use namespace::Switch;
pub use system::{send, supervisors};

/// Everything that is waited for comes far sooner; what takes longer is an error.
pub const WAIT: Duration = Duration::from_secs(30);
/// How long programs get to end when they are asked to.
const GRACE: Duration = Duration::from_secs(8);
/// The port of every manager.
pub const PORT: u16 = 7443;

/// Where programs are and where the cluster lies.
#[derive(Debug, Clone)]
pub struct Place {
    /// The folder of the programs.
    pub programs: PathBuf,
    /// Where the cluster's own folder is made.
    pub below: PathBuf,
    /// How that begins.
    pub prefix: &'static str,
    /// How its nodes reach each other.
    pub network: Network,
    /// Bytes of each manager's disk, which is in memory then; nothing: folders on the disk.
    pub disk: Option<u64>,
}

/// How nodes reach each other.
#[derive(Debug, Clone)]
pub enum Network {
    /// Each on an address of this machine's loopback device, below these three numbers.
    Loopback(String),
    /// Each in a network namespace of its own.
    Namespaces(Switch),
}

impl Place {
    /// A program of this build.
    pub fn program(&self, name: &str) -> anyhow::Result<PathBuf> {
        let path = self.programs.join(name);
        anyhow::ensure!(
            path.is_file(),
            "{} is not there: run `make`, or name the programs' folder with --bin",
            path.display()
        );
        Ok(path)
    }
}

/// A cluster. Dropping it ends and removes all of it.
#[derive(Debug)]
pub struct Lab {
    place: Place,
    folder: tempfile::TempDir,
    pub managers: Vec<Machine>,
    pub workers: Vec<Machine>,
    operator: Option<Operator>,
}

impl Lab {
    /// Starts so many programs, makes and joins the cluster, and waits until all of it is ready. Gives how long that
    /// took, from the start of the first program.
    pub async fn up(place: &Place, managers: u8, workers: u8) -> anyhow::Result<(Self, Duration)> {
        if workers > 0 && !geteuid().is_root() {
            bail!("workers set up namespaces and control groups, which needs root");
        }
        let folder = tempfile::Builder::new()
            .prefix(place.prefix)
            .tempdir_in(&place.below)
            .with_context(|| format!("could not make a folder below {}", place.below.display()))?;
        // Every node's user must be able to reach what is its own in it.
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o711))?;
        let place = Place {
            below: folder.path().to_owned(),
            ..place.clone()
        };
        let mut lab = Self {
            managers: Vec::new(),
            workers: Vec::new(),
            operator: None,
            place,
            folder,
        };
        for number in 1..=managers {
            let manager = Machine::new(&lab.place, Role::Manager, number, number)?;
            lab.managers.push(manager);
        }
        for number in 1..=workers {
            let worker = Machine::new(&lab.place, Role::Worker, number, managers + number)?;
            lab.workers.push(worker);
        }
        let start = Instant::now();
        lab.machines_mut().try_for_each(Machine::start)?;
        lab.form().await?;
        lab.ready().await?;
        Ok((lab, start.elapsed()))
    }

    /// All nodes, managers first.
    pub fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.managers.iter().chain(&self.workers)
    }

    /// The node at this position among all, which must exist.
    pub fn machine(&self, at: usize) -> &Machine {
        self.machines().nth(at).expect("a position of a node")
    }

    /// The node at this position among all, which must exist.
    pub fn machine_mut(&mut self, at: usize) -> &mut Machine {
        self.machines_mut().nth(at).expect("a position of a node")
    }

    fn machines_mut(&mut self) -> impl Iterator<Item = &mut Machine> {
        self.managers.iter_mut().chain(&mut self.workers)
    }

    /// The folder that holds everything of it.
    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// `init` at the first manager, tickets, and all joins at once.
    async fn form(&mut self) -> anyhow::Result<()> {
        let (first, others) = self.managers.split_first().context("no manager")?;
        self.enter(first, &["init", "--lab"]).await?;
        let key = self.path().join("config/bulkhead/contexts/default/key");
        self.operator = Some(Operator::load(&key)?);

        let mut joins = Vec::new();
        for (role, machines) in [("manager", others), ("worker", &self.workers)] {
            if machines.is_empty() {
                continue;
            }
            let file = format!("{}/{role}.ticket", self.path().display());
            fs::write(&file, self.ticket(role, machines.len()).await?)?;
            joins.extend(machines.iter().map(|machine| (machine, file.clone())));
        }
        let join = async |(machine, ticket): (&Machine, String)| {
            self.enter(machine, &["join", "--ticket-file", &ticket, &first.address])
                .await
        };
        try_join_all(joins.into_iter().map(join)).await.map(drop)
    }

    /// Runs `cluster init` or `cluster join` at a node, as soon as its program listens on its socket.
    async fn enter(&self, machine: &Machine, verb: &[&str]) -> anyhow::Result<()> {
        let (socket, what) = (machine.socket(), format!("{} waits on its socket", machine.name));
        until(&what, WAIT, async || socket.exists()).await?;
        let socket = socket.to_string_lossy();
        let mut line = [&["cluster"], verb, &["--socket", &socket]].concat();
        if machine.role == Role::Manager {
            line.extend(["--listen", &machine.address, "--advertise", &machine.address]);
            line.extend(["--name", &machine.name]);
        }
        self.bulkhead(&line).await.map(drop)
    }

    /// What it was made of.
    pub fn place(&self) -> &Place {
        &self.place
    }

    /// The words of a command line that is the `bulkhead` of this cluster's operator.
    ///
    /// # Errors
    /// Where the program is missing.
    pub fn words(&self) -> anyhow::Result<Vec<String>> {
        let config = format!("XDG_CONFIG_HOME={}", self.path().join("config").display());
        let program = self.place.program("bulkhead")?.display().to_string();
        let mut words = Vec::from_iter(
            "env -u BULKHEAD_CONTEXT -u BULKHEAD_SOCKET"
                .split(' ')
                .map(String::from),
        );
        words.extend([config, program]);
        Ok(words)
    }

    /// Runs it; its output.
    ///
    /// # Errors
    /// Where the command fails: with what it said.
    pub async fn bulkhead(&self, line: &[&str]) -> anyhow::Result<String> {
        Ok(tool::output(&self.words()?, line).await?.trim().to_owned())
    }

    /// A ticket for so many nodes.
    pub async fn ticket(&self, role: &str, uses: usize) -> anyhow::Result<String> {
        let uses = uses.to_string();
        let line = [
            "cluster", "ticket", "create", "--role", role, "--uses", &uses, "-q",
        ];
        self.bulkhead(&line).await
    }

    /// The image of the probe, stored under this name.
    pub async fn pack_probe(&self, tag: &str) -> anyhow::Result<()> {
        let probe = self.place.program("bulkhead-probe")?;
        pack_probe(&self.words()?, &probe.to_string_lossy(), tag).await
    }

    pub fn operator(&self) -> anyhow::Result<&Operator> {
        self.operator.as_ref().context("the cluster is not made yet")
    }

    /// Every manager is fresh and votes, and the workers are ready.
    pub async fn ready(&self) -> anyhow::Result<()> {
        let operator = self.operator()?;
        let count = self.managers.len();
        for manager in &self.managers {
            let mut control = operator.control(&manager.address)?;
            until(&format!("{} is ready", manager.name), WAIT, async || {
                let Ok(status) = status(&mut control).await else {
                    return false;
                };
                let voters = status.members.iter().filter(|member| member.voter).count();
                !status.stale && voters == count && status.leader_member != 0
            })
            .await?;
        }
        let up = self.workers.iter().filter(|worker| worker.is_up()).count();
        let mut control = operator.control(&self.managers[0].address)?;
        until("the workers are ready", WAIT, async || {
            nodes(&mut control).await.is_ok_and(|nodes| {
                let ready = nodes
                    .iter()
                    .filter(|node| node.role() == Role::Worker && node.status() == NodeStatus::Ready);
                ready.count() == up
            })
        })
        .await
    }

    /// The position of the manager that leads.
    pub async fn leader(&self) -> anyhow::Result<usize> {
        let operator = self.operator()?;
        let end = Instant::now() + WAIT;
        while Instant::now() < end {
            for manager in self.managers.iter().filter(|manager| manager.is_up()) {
                let Ok(status) = status(&mut operator.control(&manager.address)?).await else {
                    continue;
                };
                let leader = status.members.iter().find(|member| member.leader);
                let at = self
                    .managers
                    .iter()
                    .position(|it| leader.is_some_and(|leader| leader.address == it.address) && it.is_up());
                if let Some(at) = at.filter(|_| !status.stale) {
                    return Ok(at);
                }
            }
        }
        bail!("no manager leads")
    }
}

impl Drop for Lab {
    /// Asks all programs to end, kills those that do not, and removes what they leave.
    fn drop(&mut self) {
        for pid in self.workers.iter().chain(&self.managers).flat_map(Machine::pid) {
            send(pid, Signal::SIGTERM);
        }
        let end = Instant::now() + GRACE;
        for machine in self.machines_mut() {
            while machine.is_up() && matches!(machine.ended(), Ok(None)) && Instant::now() < end {
                #[expect(clippy::disallowed_methods, reason = "a destructor cannot await")]
                std::thread::sleep(Duration::from_millis(5));
            }
            let _ = machine.kill(); // it fails for one that has ended
        }
        // Tasks outlive their launcher on purpose. Their supervisors hold this folder open.
        for pid in supervisors(self.path()) {
            send(pid, Signal::SIGKILL);
        }
        for worker in &self.workers {
            remove_groups(&worker.folder);
        }
        remove_claims(self.path());
        if self.place.disk.is_some() {
            for manager in &self.managers {
                let _ = umount2(&manager.folder, MntFlags::MNT_DETACH); // it was not mounted yet, then
            }
        }
    }
}

/// Stores the program `probe` as an image with this tag, through the `bulkhead` command that has these words.
pub async fn pack_probe(bulkhead: &[String], probe: &str, tag: &str) -> anyhow::Result<()> {
    let pack = ["image", "pack", probe, "-t", tag];
    let entry = ["--entrypoint", "/bin/bulkhead-probe", "--entrypoint", "serve"];
    tool::output(bulkhead, &[&pack[..], &entry].concat())
        .await
        .map(drop)
}

/// What the cluster says of itself.
pub async fn status(control: &mut Control) -> Result<ClusterStatus, tonic::Status> {
    let mut request = tonic::Request::new(GetClusterStatusRequest {});
    request.set_timeout(Duration::from_secs(1));
    Ok(control.get_cluster_status(request).await?.into_inner())
}

/// Its nodes.
pub async fn nodes(control: &mut Control) -> Result<Vec<Node>, tonic::Status> {
    // On a busy machine a manager hears no leader for a moment.
    let answer = client::patiently(WAIT, async || {
        control.list_objects(ListRequest::of(Kind::Node)).await
    });
    let listed = answer.await?.into_inner().objects;
    Ok(listed.iter().filter_map(|it| it.of().cloned()).collect())
}
