//! One node of a lab: its folder and address, and its program, which can be started, stopped and killed.

use std::fs;
use std::net::Ipv4Addr;
use std::os::unix::fs::{DirBuilderExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};

use anyhow::Context as _;
use bulkhead_proto::wire::Role;
use nix::mount::{MsFlags, mount};
use nix::sys::signal::Signal;
use nix::unistd::geteuid;

use crate::client::until;
use crate::namespace::Namespace;
use crate::system::{self, send};
use crate::{Network, PORT, Place, WAIT};

/// Managers run as the users after this one, which are nobody's accounts.
const FIRST_UID: u32 = 77_001;

/// One node: a program, its folder and address.
#[derive(Debug)]
pub struct Machine {
    /// As the cluster knows it.
    pub name: String,
    pub ip: Ipv4Addr,
    /// IP and port.
    pub address: String,
    /// What the cluster has it do.
    pub role: Role,
    /// Its data folder.
    pub folder: PathBuf,
    /// Its network namespace; `None` if it is in the machine's own network.
    pub namespace: Option<Namespace>,
    program: PathBuf,
    uid: Option<u32>,
    child: Option<Child>,
}

impl Machine {
    /// Prepares the node with this number among those of its role. `host` is the last number of its address.
    pub(crate) fn new(place: &Place, role: Role, number: u8, host: u8) -> anyhow::Result<Self> {
        let (name, program) = match role {
            Role::Manager => (format!("manager-{number}"), "bulkhead-manager"),
            _ => (format!("worker-{number}"), "bulkhead-launcher"),
        };
        let folder = place.below.join(&name);
        let program = place.program(program)?;
        let (ip, namespace) = match &place.network {
            Network::Loopback(subnet) => (format!("{subnet}.{host}").parse()?, None),
            Network::Namespaces(switch) => switch.connect(host).map(|(ip, its)| (ip, Some(its)))?,
        };
        let uid = (role == Role::Manager && geteuid().is_root()).then(|| FIRST_UID + u32::from(number));
        if role == Role::Manager {
            fs::DirBuilder::new().mode(0o700).create(&folder)?;
        }
        if uid.is_some() {
            if let Some(bytes) = place.disk {
                let options = format!("size={bytes},mode=0700");
                let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
                mount(Some("tmpfs"), &folder, Some("tmpfs"), flags, Some(&*options))
                    .with_context(|| format!("no disk in memory for {name}"))?;
            }
            chown(&folder, uid, uid)?;
        }
        Ok(Self {
            name,
            ip,
            address: format!("{ip}:{PORT}"),
            role,
            folder,
            namespace,
            program,
            uid,
            child: None,
        })
    }

    /// The program's process: of a worker, the launcher's.
    ///
    /// # Errors
    /// Where it does not run.
    pub fn pid(&self) -> anyhow::Result<u32> {
        let child = self.child.as_ref();
        Ok(child.with_context(|| format!("{} does not run", self.name))?.id())
    }

    /// Whether it was started and not ended since by this program.
    pub fn is_up(&self) -> bool {
        self.child.is_some()
    }

    /// Its local socket.
    pub fn socket(&self) -> PathBuf {
        match self.role {
            Role::Manager => self.folder.join("manager.sock"),
            _ => self.folder.join("worker/worker.sock"),
        }
    }

    /// The file beside its folder into which its programs log.
    pub fn log(&self) -> PathBuf {
        self.folder.with_extension("log")
    }

    /// The process of a program that the launcher started, such as `bulkhead-worker`.
    ///
    /// # Errors
    /// Where there is none.
    pub fn pid_of(&self, program: &str) -> anyhow::Result<u32> {
        let found = system::find(program, system::tree(self.pid()?));
        found.with_context(|| format!("{} has no {program}", self.name))
    }

    /// Starts its program.
    ///
    /// # Errors
    /// Where the program does not start.
    pub fn start(&mut self) -> anyhow::Result<()> {
        let log = fs::File::options().create(true).append(true).open(self.log())?;
        let mut command = Command::new(&self.program);
        command.arg("--data").arg(&self.folder);
        if self.role != Role::Manager {
            let ip = self.ip.to_string();
            command.args(["--", "--publish-address", &ip, "--name", &self.name]);
        }
        if let Some(uid) = self.uid {
            command.uid(uid).gid(uid);
        }
        // Not in this program's group: an interrupt from the terminal is for this one, which then ends them in order.
        command.process_group(0);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = match &self.namespace {
            Some(namespace) => namespace.run(|| command.spawn()),
            None => command.spawn(),
        };
        self.child = Some(child.with_context(|| format!("could not start {}", self.name))?);
        Ok(())
    }

    /// Asks it to end, and waits until it did.
    ///
    /// # Errors
    /// Where it does not run, or does not end.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        send(self.pid()?, Signal::SIGTERM);
        let what = format!("{} ends", self.name);
        until(&what, WAIT, async || matches!(self.ended(), Ok(Some(_)))).await
    }

    /// How its program ended, if it just did; it is down then.
    ///
    /// # Errors
    /// Where the system does not say.
    pub fn ended(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        let status = self.child.as_mut().map_or(Ok(None), Child::try_wait)?;
        Ok(status.inspect(|_| self.child = None))
    }

    /// Every process of the node: its program, what is below it, and the tasks that outlived an earlier one.
    ///
    /// # Errors
    /// Where it does not run.
    pub fn processes(&self) -> anyhow::Result<Vec<u32>> {
        let roots = [self.pid()?].into_iter().chain(system::supervisors(&self.folder));
        Ok(system::trees(roots))
    }

    /// Ends it as a loss of power does: the program, everything below it and its tasks, at once.
    ///
    /// # Errors
    /// Where it does not run.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        for pid in self.processes()? {
            send(pid, Signal::SIGKILL);
        }
        if let Some(mut child) = self.child.take() {
            child.wait()?;
        }
        Ok(())
    }
}
