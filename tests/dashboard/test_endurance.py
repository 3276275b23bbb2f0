"""Keeps a page open in each browser for $MINUTES, one through SSH, while certificates expire and leaders fail."""

import os
import time
import unittest
from pathlib import Path

from harness import Chromium, Cluster, Dashboard, Firefox

MINUTES = int(os.environ.get("MINUTES", 25))


def footprint(pid):
    """Returns the number of descriptors of a process, and its anonymous memory in KiB."""
    return len(os.listdir(f"/proc/{pid}/fd")), int(Path(f"/proc/{pid}/status").read_text().split("RssAnon:")[1].split()[0])


class EnduranceTest(unittest.TestCase):
    def test_open_pages_stay_live_and_the_cli_does_not_grow(self):
        cluster = Cluster()
        self.addCleanup(cluster.down)
        cluster.up()
        cluster.run("cluster update --cert-expiry 5m")
        cluster.run("ca rotate")
        cluster.run("service create --name web web:1")
        dashboard = Dashboard(cluster)
        self.addCleanup(dashboard.stop)
        _, tunneled_link = self.enterContext(dashboard.tunnel())
        browsers = [self.enterContext(Chromium()), self.enterContext(Firefox())]
        for browser, link in zip(browsers, [dashboard.link, tunneled_link]):
            browser.open(link)
            browser.open(browser.current_url + "services/web")

        footprints = []
        for minute in range(MINUTES):
            time.sleep(60)
            footprints.append(footprint(dashboard.process.pid))
            if minute % 5 == 1:
                leader = cluster.json("cluster status")["leader"]
                cluster.run(f"dev kill {leader}")
                cluster.run(f"dev start {leader}")
            replicas = 2 + minute % 2
            cluster.run(f"service scale web={replicas}")
            for browser in browsers:
                browser.until_shown(f"{replicas} of {replicas} running")
                browser.until_shown("Live", "#connection")
                self.assertFalse(browser.was_reloaded())
                self.assertEqual(browser.console(), [])

        print("descriptors and KiB in each minute:", footprints)
        for series in zip(*footprints):
            self.assertLess(series[-1], 1.5 * max(series[:5]))
