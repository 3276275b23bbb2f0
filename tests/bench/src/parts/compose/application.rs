//! The Compose file of the benchmark, and its image, which consists of this machine's programs.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use anyhow::Context as _;
use bulkhead_harness::tool;
use serde_json::json;

use crate::image_archive::{self, ImageLayer};
use crate::peer::find_executable;

/// The programs in the image. `redis-check-rdb` is the Redis server under another name, and its package starts no service.
pub(super) const PROGRAMS: [&str; 5] = [
    "busybox",
    "iperf3",
    "redis-benchmark",
    "redis-cli",
    "redis-check-rdb",
];
const APPLETS: [&str; 7] = ["httpd", "sh", "sleep", "timeout", "touch", "true", "wget"];

#[derive(Debug, Clone, Copy)]
pub(super) enum HealthChecks {
    EverySecond,
    Disabled,
}

/// A version of the application: Redis, an `iperf3` server, a web service and their client.
#[derive(Debug, Clone, Copy)]
pub(super) struct Application {
    pub(super) health_checks: HealthChecks,
    pub(super) web_replicas: usize,
    pub(super) web_version: u32,
}

impl Application {
    pub(super) fn new(health_checks: HealthChecks, web_replicas: usize) -> Self {
        Self {
            health_checks,
            web_replicas,
            web_version: 1,
        }
    }

    /// Returns the next version, which replaces only the web service's replicas.
    pub(super) fn changed(self) -> Self {
        Self {
            web_version: self.web_version + 1,
            ..self
        }
    }

    pub(super) fn compose_file(self, image: &str) -> String {
        let service = |command: &str, check: &str| {
            let test = Vec::from_iter(["CMD"].into_iter().chain(check.split(' ')));
            let healthcheck = match self.health_checks {
                HealthChecks::EverySecond => json!({ "test": test, "interval": "1s" }),
                HealthChecks::Disabled => json!({ "disable": true }),
            };
            json!({ "image": image, "init": true, "command": command, "healthcheck": healthcheck })
        };
        let mut services = json!({
            "db": service("redis-server --protected-mode no --save ''", "redis-cli ping"),
            "bulk": service("iperf3 --server", "true"),
            "client": service("sleep 9999", "true"),
            "web": service("httpd -f -p 8000", "wget -q --spider http://127.0.0.1:8000/"),
        });
        services["web"]["environment"] = json!({ "VERSION": self.web_version.to_string() });
        services["web"]["deploy"] = json!({ "replicas": self.web_replicas });
        // While `web` has no container, Docker would ask the host's DNS servers for that name.
        services["client"]["dns"] = json!("127.0.0.1");
        json!({ "services": services }).to_string()
    }
}

/// Writes the archive of the image.
pub(super) async fn write_image(archive: &Path, name: &str) -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let root = directory.path().join("root");
    let bin = root.join("bin");
    for program in PROGRAMS {
        let source = find_executable(program).with_context(|| format!("{program} is not installed"))?;
        install(&source, &bin.join(program))?;
        // `ldd` fails for a static program.
        let libraries = tool::output(&["ldd"], &[&source.to_string_lossy()])
            .await
            .unwrap_or_default();
        for library in libraries
            .split_whitespace()
            .filter_map(|word| word.strip_prefix('/'))
        {
            install(&Path::new("/").join(library), &root.join(library))?;
        }
    }
    fs::rename(bin.join("redis-check-rdb"), bin.join("redis-server"))?;
    for applet in APPLETS {
        symlink("busybox", bin.join(applet))?;
    }
    fs::write(root.join("index.html"), "ok\n")?;
    fs::create_dir(root.join("tmp"))?;
    fs::set_permissions(root.join("tmp"), Permissions::from_mode(0o1777))?;
    let layer = ImageLayer::build(|layer| {
        layer.follow_symlinks(false);
        layer.sparse(false);
        layer.append_dir_all("", &root)
    })?;
    Ok(image_archive::write(
        archive,
        name,
        &json!({ "Env": ["PATH=/bin"] }),
        &[layer],
    )?)
}

fn install(source: &Path, destination: &Path) -> std::io::Result<()> {
    destination.parent().map_or(Ok(()), fs::create_dir_all)?;
    fs::copy(source, destination).map(drop)
}
