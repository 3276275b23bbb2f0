//! A manager started outside `bulkhead dev`, either to join a cluster or to form a second one.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use crate::cluster::TestCluster;
use crate::wait::eventually;

/// A user ID that nothing else in these tests uses.
const USER: u32 = 0x6fff_ef00;

/// A manually started manager. Dropping it kills the process.
#[derive(Debug)]
pub struct SpawnedManager {
    child: Mutex<Child>,
    data: PathBuf,
}

impl SpawnedManager {
    /// Starts an uninitialized manager that waits for commands on its local socket.
    pub fn manager(cluster: &TestCluster, name: &str) -> Self {
        let data = cluster.directory().join(name);
        std::fs::create_dir(&data).expect("create the data directory");
        std::os::unix::fs::chown(&data, Some(USER), Some(USER)).expect("root can change the owner");
        let child = Mutex::new(spawn_manager(cluster, &data));
        let spawned = Self { child, data };
        spawned.until_listening();
        spawned
    }

    /// Kills the manager and restarts it with the same data directory.
    pub fn restart(&self, cluster: &TestCluster) {
        let mut child = self.child.lock().expect("the lock is not poisoned");
        child.kill().expect("kill the manager");
        child.wait().expect("a child");
        std::fs::remove_file(self.socket()).expect("remove the old socket");
        *child = spawn_manager(cluster, &self.data);
        self.until_listening();
    }

    fn until_listening(&self) {
        eventually("the manager listens on its socket", || {
            self.socket().exists().then_some(()).ok_or_else(|| self.log())
        });
    }

    /// Returns the path of the local socket.
    pub fn socket(&self) -> PathBuf {
        self.data.join("manager.sock")
    }

    /// Returns the manager's log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(log_of(&self.data)).expect("read the log")
    }
}

impl Drop for SpawnedManager {
    fn drop(&mut self) {
        // The process may have exited already. Reap it in any case.
        let Ok(child) = self.child.get_mut() else { return };
        let _ = child.kill();
        let _ = child.wait();
    }
}

fn spawn_manager(cluster: &TestCluster, data: &Path) -> Child {
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(log_of(data))
        .expect("open the log file");
    let mut command: Command = cluster.binary("bulkhead-manager");
    command
        .arg("--data")
        .arg(data)
        .uid(USER)
        .gid(USER)
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("a descriptor"))
        .stderr(log)
        .spawn()
        .expect("start the manager")
}

fn log_of(data: &Path) -> PathBuf {
    data.with_extension("log")
}
