//! Images built by other tools run. umoci builds one from Debian's static busybox, and skopeo copies it.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use bulkhead_tests::{CommandOutput, TestCluster, eventually, has_root, has_tool};

const REQUIRED_TOOLS: [&str; 3] = ["umoci", "busybox", "skopeo"];

#[test]
#[ignore = "runs in `make test-full ONLY=interop`"]
fn image_built_by_a_third_party_tool_runs() {
    if !has_root() || !REQUIRED_TOOLS.iter().all(|tool| has_tool(tool)) {
        return;
    }
    let cluster = TestCluster::up(1, 1);
    let layout = cluster.directory().join("layout");
    build(cluster.directory(), &layout);
    cluster.ok(&format!("image load {} -t busybox:1", layout.display()));
    // Uses the entrypoint and environment that umoci wrote.
    cluster.ok("service create -d --name web --publish 8080:8000 busybox:1");
    let page = eventually("the service responds", || {
        cluster.get("worker-1", 8080, "/index.html")
    });
    assert_eq!(page, "made by another tool\n");

    cluster.ok("service create -d --name says --restart-condition none --entrypoint /say busybox:1");
    eventually("the log shows that the task ran", || {
        let log = cluster.ok("service logs says");
        log.contains("hello from sh as 65532").then_some(()).ok_or(log)
    });

    let tar = cluster.directory().join("copied.tar");
    let copy = [
        "copy",
        "--insecure-policy",
        &format!("oci:{}:busybox", layout.display()),
    ];
    let to = format!("oci-archive:{}:busybox:2", tar.display());
    run(Command::new("skopeo")
        .args(copy)
        .arg(to)
        .env("TMPDIR", cluster.directory()));
    cluster.ok(&format!("image load {}", tar.display()));
    cluster.ok("service update --image busybox:2 web");
    assert_eq!(
        cluster.get("worker-1", 8080, "/index.html").as_deref(),
        Ok("made by another tool\n")
    );
}

pub(crate) fn build(directory: &Path, layout: &Path) {
    let umoci = |arguments: &[&str]| run(Command::new("umoci").args(arguments));
    let (layout, bundle) = (layout.display().to_string(), directory.join("bundle"));
    let image = format!("{layout}:busybox");
    umoci(&["init", "--layout", &layout]);
    umoci(&["new", "--image", &image]);
    umoci(&["unpack", "--image", &image, &bundle.display().to_string()]);
    let root = bundle.join("rootfs");
    std::fs::create_dir_all(root.join("bin")).expect("create a directory");
    std::fs::create_dir_all(root.join("www")).expect("create a directory");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let busybox = std::env::split_paths(&path)
        .map(|directory| directory.join("busybox"))
        .find(|path| path.is_file());
    std::fs::copy(busybox.expect("installed"), root.join("bin/busybox")).expect("copied");
    std::os::unix::fs::symlink("busybox", root.join("bin/sh")).expect("a link");
    std::fs::write(root.join("www/index.html"), "made by another tool\n").expect("written");
    let script = "#!/bin/sh\necho \"hello from sh as $(/bin/busybox id -u)\"\n";
    std::fs::write(root.join("say"), script).expect("written");
    std::fs::set_permissions(root.join("say"), std::fs::Permissions::from_mode(0o755)).expect("set the mode");
    umoci(&["repack", "--image", &image, &bundle.display().to_string()]);
    umoci(&[
        "config",
        "--image",
        &image,
        "--config.user",
        "65532:65532",
        "--config.entrypoint",
        "/bin/busybox",
        "--config.cmd",
        "httpd",
        "--config.cmd",
        "-f",
        "--config.cmd",
        "-p",
        "--config.cmd",
        "8000",
        "--config.cmd",
        "-h",
        "--config.cmd",
        "/www",
    ]);
}

pub(crate) fn run(command: &mut Command) {
    CommandOutput::run(command, b"").success();
}
