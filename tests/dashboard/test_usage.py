"""Compares the figures of `stats`, the exporter and the dashboard with a known load, also during faults.

Each worker has one task that holds 64 MiB and spins. Its CPU limit is so low that it reaches the limit on a busy host too.
"""

import os
import re
import signal
import subprocess
import unittest
from pathlib import Path
from urllib.request import urlopen

from harness import BIN, SUBNET, Browser, Cluster, Dashboard, is_listening, suspended, until

MIB = 1 << 20
CPU_MILLIS, MEMORY_MIB = 40, 64
WORKERS = ["worker-1", "worker-2"]


def is_load(cpu_millis, memory_bytes, spinning, tasks):
    return (abs(cpu_millis - spinning * CPU_MILLIS) <= spinning * CPU_MILLIS / 10
            and tasks * MEMORY_MIB <= memory_bytes / MIB <= tasks * (MEMORY_MIB + 3))


def cpu_seconds(pid):
    """Returns the CPU time of a process from the kernel's accounting for it, which does not depend on cgroups."""
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().split()[13:15])) / os.sysconf("SC_CLK_TCK")


class UsageTest(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.cluster = cluster = Cluster()
        cls.addClassCleanup(cluster.down)
        cluster.up()
        cluster.run(f"image pack {BIN}/bulkhead-probe -t probe:1 --entrypoint /bin/bulkhead-probe")
        cluster.run(f"service create --name load --replicas 2 --replicas-max-per-node 1 --limit-cpu {CPU_MILLIS / 1000} "
                    f"--limit-memory 128m --stop-grace-period 1s probe:1 load {MEMORY_MIB}")
        cls.token = cluster.directory / "metrics.token"
        cluster.run(f"metrics config --bearer-token-file {cls.token}")
        cls.enterClassContext(cluster.start(f"metrics serve --bearer-token-file {cls.token}"))
        until("the exporter", lambda: is_listening(9743))
        cls.dashboard = Dashboard(cluster)
        cls.addClassCleanup(cls.dashboard.stop)
        cls.browser = cls.enterClassContext(Browser())
        cls.browser.open(cls.dashboard.link)
        cls.browser.open(cls.dashboard.base + "services/load")

    def metric(self, worker, name, label='service="load"'):
        """Returns the sum of the matching series, or None if there is none or the scrape fails."""
        command = ["curl", "-fs", "--cacert", f"{self.token}.crt", "--connect-to", "::127.0.0.1:9743", "--oauth2-bearer",
                   self.token.read_text().strip(), f"https://bulkhead-exporter/metrics/worker/{worker}"]
        values = re.findall(rf"^bulkhead_{name}\b.*{label}.* (\S+)$", subprocess.run(command, capture_output=True, text=True).stdout, re.M)
        return sum(map(float, values)) if values else None

    def stats(self):
        return {task["node"]: task for task in self.cluster.json("stats load")}

    def task_pid(self, worker):
        task = self.stats()[worker]["id"]
        pids = next(Path("/sys/fs/cgroup").glob(f"**/*{task}*/cgroup.procs")).read_text().split()
        return next(int(pid) for pid in pids if Path(f"/proc/{pid}/comm").read_text() == "bulkhead-probe\n")

    def charts(self):
        return self.browser.execute_script("return [...document.querySelectorAll('figcaption strong')].map((value) => value.textContent).join()")

    def expect_load(self, workers, idle=()):
        """Waits until all three sources show the tasks of exactly these workers."""
        def stats_agree():
            tasks = self.stats()
            return sorted(tasks) == workers and all(
                is_load(task["cpu_millis"], task["memory_bytes"], node not in idle, 1) for node, task in tasks.items())

        def charts_agree():
            shown = re.fullmatch(r"(\S+) CPU,(\S+)MiB", self.charts())
            return shown and is_load(float(shown[1]) * 1000, float(shown[2]) * MIB, len(workers) - len(idle), len(workers))

        until("stats", stats_agree, interval=1)
        until("the charts", charts_agree, interval=1)
        for worker in WORKERS:
            if worker in workers:
                self.expect_exported_load(worker)
            else:
                self.assertIsNone(self.metric(worker, "task_memory_bytes"))

    def expect_exported_load(self, worker):
        pid = self.task_pid(worker)
        earlier = cpu_seconds(pid)
        # A sample can be 2 s old, and the process has spent some time before it entered its cgroup.
        exported = until("the scrape", lambda: self.metric(worker, "task_cpu_seconds_total"), interval=1)
        self.assertGreater(exported, earlier - 0.15)
        self.assertLess(exported, cpu_seconds(pid) + 0.05)
        self.assertAlmostEqual(self.metric(worker, "task_memory_bytes") / MIB, MEMORY_MIB + 1.5, delta=1.5)
        self.assertEqual(self.metric(worker, "task_pids"), len(os.listdir(f"/proc/{pid}/task")))

    def test_figures_follow_the_load(self):
        self.expect_load(WORKERS)
        with suspended(self.task_pid("worker-1")):
            self.expect_load(WORKERS, idle=["worker-1"])

    def test_figures_survive_the_leader_and_a_worker_daemon(self):
        leader = self.cluster.json("cluster status")["leader"]
        self.cluster.run(f"dev kill {leader}")
        self.addCleanup(self.cluster.run, f"dev start {leader}")
        os.kill(self.cluster.pid("worker-1", "bulkhead-worker"), signal.SIGKILL)
        self.expect_load(WORKERS)

    def test_hung_worker_is_named_and_has_no_figures(self):
        with suspended(self.cluster.pid("worker-2", "bulkhead-worker")):
            self.browser.until_shown("Incomplete: node worker-2")
            self.expect_load(["worker-1"])
        self.expect_load(WORKERS)

    def test_stopped_service_has_a_history_but_no_current_usage(self):
        self.expect_load(WORKERS)
        for worker in WORKERS:
            self.cluster.run(f"node update --availability drain {worker}")
            self.addCleanup(self.cluster.run, f"node update --availability active {worker}")
        until("the tasks to stop", lambda: not self.stats(), interval=1)
        until("the charts to end", lambda: self.charts() == "no data,no data", interval=1)
        self.assertEqual([self.metric(worker, "task_memory_bytes") for worker in WORKERS], [None, None])

    def test_connections_and_volume_space_are_counted_once(self):
        self.cluster.run("service create --name store --publish 8080:80 --mount type=volume,source=data,target=/data web:1")
        self.addCleanup(self.cluster.run, "service rm store")
        for request in range(128):  # each appends 16 KiB, and half of them arrive at the other node
            urlopen(f"http://{SUBNET}.{4 + request % 2}:8080/append").close()
        total = lambda *series: sum(self.metric(worker, *series) or 0 for worker in WORKERS)
        until("the volume's space", lambda: 2 <= total("volume_used_bytes", 'volume="data"') / MIB < 2.1, interval=1)
        self.assertEqual(total("proxy_connections_total", 'destination="store"'), 128)
        self.assertEqual(total("proxy_open_connections", 'destination="store"'), 0)

    def test_host_has_the_memory_and_the_disk_that_the_kernel_reports(self):
        def agrees():
            host, disk = self.cluster.json("stats --nodes worker-1")[0], os.statvfs(self.cluster.directory)
            memory = {line.split(":")[0]: int(line.split()[1]) << 10 for line in Path("/proc/meminfo").read_text().splitlines()}
            self.assertEqual(host["capacity_memory_bytes"], memory["MemTotal"])
            return (abs(host["memory_bytes"] - (memory["MemTotal"] - memory["MemAvailable"])) < 32 * MIB
                    and abs(host["disk_used_bytes"] - (disk.f_blocks - disk.f_bfree) * disk.f_frsize) < 32 * MIB)

        until("the host's figures", agrees, interval=1)
