//! Runs every command block of the README and the documentation verbatim.
//!
//! Blocks fenced with `sh` run in order, file by file. Each block gets its own shell, and the blocks of a
//! file share a directory. Blocks that begin with `# needs:` are listed but not run. Transcripts are fenced
//! with `text` or `console`. Only the networks of the nodes are substituted, so that several clusters can
//! run concurrently.

use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};

use bulkhead_tests::{CommandOutput, TestCluster, has_root};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

/// The network that the documentation uses.
const NETWORK: &str = "127.77.0";
/// The network of the machines that a provider creates in the documentation.
const MACHINE_NETWORK: &str = "198.19.77";

#[test]
fn shell_commands_in_the_documentation_run_successfully() {
    if !has_root() {
        return;
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut files = vec![root.join("README.md")];
    files.extend(documents(&root.join("docs")));
    let cluster = TestCluster::empty();
    let mut run = 0;
    for (at, file) in files.iter().enumerate() {
        let text = std::fs::read_to_string(file).expect("a document");
        let directory = cluster.directory().join(format!("blocks-{at}"));
        for (line, block) in blocks(&text) {
            let name = format!("{}:{line}", file.strip_prefix(&root).expect("below it").display());
            if let Some(needs) = block
                .lines()
                .next()
                .and_then(|first| first.strip_prefix("# needs:"))
            {
                eprintln!("{name}: not run, it needs{needs}");
                continue;
            }
            // Managers run as separate users and must be able to traverse the directory.
            std::fs::DirBuilder::new()
                .recursive(true)
                .mode(0o711)
                .create(&directory)
                .expect("create the directory");
            eprintln!("{name}: runs");
            run_block(&cluster, &directory, &name, &block);
            run += 1;
        }
    }
    assert!(run > 1, "the README alone has more than one block");
}

fn run_block(cluster: &TestCluster, directory: &Path, name: &str, block: &str) {
    let local_block = block
        .replace(NETWORK, cluster.network())
        .replace(MACHINE_NETWORK, &cluster.machine_network());
    let script = format!("set -euo pipefail\n{local_block}");
    let mut command = cluster.binary("bulkhead");
    let environment: Vec<_> = command
        .get_envs()
        .filter_map(|(key, value)| Some((key.to_owned(), value?.to_owned())))
        .collect();
    command = std::process::Command::new("bash");
    // Use a new process group, to kill whatever a failed block leaves running.
    command
        .arg("-c")
        .arg(&script)
        .current_dir(directory)
        .env_clear()
        .envs(environment)
        .env(
            "BULKHEAD_SOURCE",
            Path::new(env!("CARGO_MANIFEST_DIR")).join(".."),
        )
        .process_group(0);
    let output = CommandOutput::run_with_cleanup(&mut command, b"", |group| {
        let group = Pid::from_raw(i32::try_from(group).expect("a process id"));
        // The group is empty if the block succeeded.
        let _ = killpg(group, Signal::SIGKILL);
    });
    assert_eq!(output.code, 0, "{name}:\n{block}\n{}{}", output.out, output.err);
}

/// Returns the first line number and the text of each block fenced with `sh`.
fn blocks(text: &str) -> Vec<(usize, String)> {
    let mut found = Vec::new();
    let mut open: Option<(usize, String)> = None;
    for (at, line) in text.lines().enumerate() {
        match &mut open {
            None if line.trim_end() == "```sh" => open = Some((at + 2, String::new())),
            None => {}
            Some(_) if line.trim_end() == "```" => found.extend(open.take()),
            Some((_, block)) => {
                block.push_str(line);
                block.push('\n');
            }
        }
    }
    assert!(open.is_none(), "a block is not closed");
    found
}

/// Returns all Markdown files under `directory`, sorted.
fn documents(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).expect("the documents").flatten();
    let mut all: Vec<PathBuf> = entries
        .flat_map(|entry| {
            if entry.path().is_dir() {
                documents(&entry.path())
            } else {
                vec![entry.path()]
            }
        })
        .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
        .collect();
    all.sort();
    all
}

#[test]
fn only_sh_code_blocks_are_extracted_from_markdown() {
    let text = "a\n```sh\none\ntwo\n```\n```text\n$ three\n```\n```sh\n# needs: docker\nfour\n```\n";
    let found = blocks(text);
    let want = [(3, "one\ntwo\n"), (10, "# needs: docker\nfour\n")];
    assert_eq!(found, want.map(|(line, block)| (line, block.to_owned())));
}
