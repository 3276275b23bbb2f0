//! Contexts: the clusters that this user can access, each with its key and the managers' addresses.
//!
//! A context is a directory `contexts/NAME` (0700) with a key file, a list of addresses, and a lock file that
//! is held while the context is being created. The file `current` names the context to use if a command specifies none.

use std::fs::{DirBuilder, File, TryLockError};
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bulkhead_platform::fs::remove_if_exists;

use crate::error::{ClientError, Code, ResultExt as _};

/// The name of a new context if none is specified.
pub const DEFAULT: &str = "default";
/// Maximum number of manager addresses in a context. A cluster has far fewer managers.
const MAX_ADDRESSES: usize = 64;
/// A symbolic link to the list of addresses of another context.
const SHARED_MANAGERS_LINK: &str = "shared-managers";
const PERMISSIONS_HINT: &str = "check the directory's owner and mode";

/// A text is not a valid context name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected at most 63 letters, digits, '.', '_' and '-', starting with a letter or digit")]
pub struct ContextNameError;

/// Validates a context name, which becomes a directory name.
pub fn name(text: &str) -> Result<String, ContextNameError> {
    let inner = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    if text.len() <= 63 && text.starts_with(|c: char| c.is_ascii_alphanumeric()) && text.chars().all(inner) {
        return Ok(text.to_owned());
    }
    Err(ContextNameError)
}

/// The directory that holds all contexts. A context stores the credentials and addresses for one cluster.
#[derive(Debug, Clone)]
pub struct ContextStore {
    root: PathBuf,
}

/// A context: a named directory with the user's key and the managers' addresses for one cluster.
#[derive(Debug, Clone)]
pub struct Context {
    /// The context's name.
    pub name: String,
    directory: PathBuf,
    /// The lock that keeps other commands from creating the same context. Only a new context has it.
    _creation_lock: Option<Arc<File>>,
}

impl ContextStore {
    /// Returns the contexts in a configuration directory, which need not exist.
    pub fn under(config: &Path) -> Self {
        Self {
            root: config.to_owned(),
        }
    }

    /// Returns the names of all contexts, sorted.
    pub fn names(&self) -> Result<Vec<String>, ClientError> {
        let directory = self.root.join("contexts");
        let entries = match std::fs::read_dir(&directory) {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.or_error(Code::Unreadable, directory.display(), PERMISSIONS_HINT)?,
        };
        let mut names: Vec<String> = entries
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
            .filter(|entry| name(entry).is_ok())
            .collect();
        names.sort();
        Ok(names)
    }

    /// Returns the name of the current context, as set by `context use`.
    pub fn current(&self) -> Option<String> {
        let text = std::fs::read_to_string(self.root.join("current")).ok()?;
        name(text.trim()).ok()
    }

    /// Returns the named context, or the current one if `named` is `None`.
    pub fn find(&self, named: Option<&str>) -> Result<Context, ClientError> {
        let chosen = named.map(str::to_owned).or_else(|| self.current());
        let chosen = chosen.ok_or_else(|| {
            let reason = "no context is selected, and --context is not set";
            let help = "if this host is in no cluster, run 'bulkhead init --socket PATH', 'bulkhead join' or 'bulkhead dev up'; on a \
                        manager, use sudo; elsewhere, run 'bulkhead login TOKEN' or 'bulkhead context use'";
            ClientError::new(Code::NoContext, "context", reason, help)
        })?;
        let context = self.at(&chosen);
        if context.directory.is_dir() {
            return Ok(context);
        }
        let reason = format!("context '{chosen}' does not exist");
        let names = self.names()?;
        let help = match names.as_slice() {
            [] => {
                "no contexts exist yet; create one with 'bulkhead login', 'bulkhead dev up' or 'bulkhead init'".into()
            }
            names => format!("available contexts: {}", names.join(", ")),
        };
        Err(ClientError::new(Code::NoContext, "context", reason, help))
    }

    /// Creates the directory of a new context. Reuses a directory without a key, which a killed command left behind.
    pub fn create(&self, name: &str) -> Result<Context, ClientError> {
        let context = self.at(name);
        let failed = |error| unwritable(&context.directory, error);
        let created = DirBuilder::new()
            .mode(0o700)
            .recursive(true)
            .create(&context.directory);
        created.map_err(failed)?;
        let lock = File::create(context.directory.join("lock")).map_err(failed)?;
        let is_taken = match lock.try_lock() {
            Ok(()) => context.key_file().try_exists().map_err(failed)?,
            Err(TryLockError::WouldBlock) => true,
            Err(TryLockError::Error(error)) => return Err(failed(error)),
        };
        if is_taken {
            let reason = format!("context '{name}' already exists");
            let help = format!("choose another name with --context, or run 'bulkhead context rm {name}'");
            return Err(ClientError::new(Code::ContextExists, "context", reason, help));
        }
        Ok(Context {
            _creation_lock: Some(Arc::new(lock)),
            ..context
        })
    }

    /// Removes a newly created context for which no key was stored, so that its name can be used again.
    pub fn discard(&self, context: &Context) {
        let _ = self.remove(&context.name); // if this fails, the next attempt reports it
    }

    /// Makes a context the current one.
    pub fn select(&self, name: &str) -> Result<(), ClientError> {
        let context = self.find(Some(name))?;
        replace(&self.root, "current", format!("{}\n", context.name).as_bytes())
    }

    /// Removes a context, including its key.
    pub fn remove(&self, name: &str) -> Result<(), ClientError> {
        let context = self.find(Some(name))?;
        std::fs::remove_dir_all(&context.directory).map_err(|e| unwritable(&context.directory, e))?;
        if self.current().as_deref() == Some(name) {
            let current = self.root.join("current");
            std::fs::remove_file(&current).map_err(|e| unwritable(&current, e))?;
        }
        Ok(())
    }

    /// Returns the context with this name, which need not exist.
    pub fn at(&self, name: &str) -> Context {
        Context::in_directory(&self.root.join("contexts").join(name))
    }
}

impl Context {
    /// Returns the context in `directory`, which need not be in a [`ContextStore`].
    pub fn in_directory(directory: &Path) -> Self {
        Self {
            name: directory
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
            directory: directory.to_owned(),
            _creation_lock: None,
        }
    }

    /// Returns the path of the user's key file, which [`crate::key`] reads and writes.
    pub fn key_file(&self) -> PathBuf {
        self.directory.join("key")
    }

    /// Returns the managers' addresses, starting with the one that responded last. Shared addresses come last.
    pub fn managers(&self) -> Result<Vec<String>, ClientError> {
        let path = self.directory.join("managers");
        let text =
            std::fs::read_to_string(&path).or_error(Code::Unreadable, path.display(), PERMISSIONS_HINT)?;
        // Most contexts have no such link.
        let shared = std::fs::read_to_string(self.directory.join(SHARED_MANAGERS_LINK)).unwrap_or_default();
        let is_new = |address: &&str| text.lines().all(|own| own != *address);
        let lines = text
            .lines()
            .chain(shared.lines().filter(is_new))
            .filter(|line| !line.is_empty());
        Ok(lines.take(MAX_ADDRESSES).map(str::to_owned).collect())
    }

    /// Makes this context also try the addresses that `other` knows at that time. A provider keeps its context current, so
    /// this context still works after every manager has been replaced. TLS authenticates a manager at any address.
    pub fn share_managers_of(&self, other: &Self) -> Result<(), ClientError> {
        let link = self.directory.join(SHARED_MANAGERS_LINK);
        let linked = remove_if_exists(&link).and_then(|()| symlink(other.directory.join("managers"), &link));
        linked.map_err(|error| unwritable(&link, error))
    }

    /// Adds these addresses to the saved ones, in front of them.
    pub fn add_managers(&self, addresses: &[String]) -> Result<(), ClientError> {
        let saved = self.managers()?;
        let new = addresses.iter().filter(|address| !saved.contains(address));
        let all = Vec::from_iter(new.chain(&saved).cloned());
        if all == saved {
            Ok(())
        } else {
            self.save_managers(&all)
        }
    }

    /// Saves the managers' addresses.
    pub fn save_managers(&self, addresses: &[String]) -> Result<(), ClientError> {
        let kept = addresses.iter().take(MAX_ADDRESSES);
        let lines: String = kept.map(|address| format!("{address}\n")).collect();
        replace(&self.directory, "managers", lines.as_bytes())
    }
}

/// Returns the list of manager addresses to save in the context. The manager that responded comes first,
/// followed by the other managers, and then the saved DNS names. A name is kept even if no manager advertises it, because it
/// may still lead to the cluster after all managers have been replaced. Returns `None` if the list equals `saved`.
pub fn reorder(saved: &[String], responder: usize, members: &[String]) -> Option<Vec<String>> {
    let mut list = vec![saved.get(responder)?.clone()];
    for address in if members.is_empty() { saved } else { members } {
        if !address.is_empty() && !list.contains(address) {
            list.push(address.clone());
        }
    }
    let names = Vec::from_iter(
        saved
            .iter()
            .filter(|address| is_name(address) && !list.contains(address)),
    );
    // The names of replaced managers are added in front, so they cannot displace an older, stable name.
    let excess = (list.len() + names.len()).saturating_sub(MAX_ADDRESSES);
    list.extend(names.into_iter().skip(excess).cloned());
    (list != saved).then_some(list)
}

/// Returns whether the host of `HOST:PORT` is a DNS name.
pub(crate) fn is_name(address: &str) -> bool {
    address.parse::<SocketAddr>().is_err()
}

/// Replaces a file atomically, readable only by its owner.
pub fn replace(directory: &Path, name: &str, content: &[u8]) -> Result<(), ClientError> {
    let path = directory.join(name);
    let write = || -> std::io::Result<()> {
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.as_file()
            .set_permissions(std::fs::Permissions::from_mode(0o600))?;
        file.write_all(content)?;
        file.as_file().sync_all()?;
        file.persist(&path)?;
        Ok(())
    };
    write().map_err(|e| unwritable(&path, e))
}

/// Returns the error for a context file that cannot be written.
pub fn unwritable(path: &Path, e: impl ToString) -> ClientError {
    let subject = path.display().to_string();
    ClientError::new(Code::Unwritable, subject, e.to_string(), PERMISSIONS_HINT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cli_context_can_be_created_selected_and_removed() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let contexts = ContextStore::under(&directory.path().join("bulkhead"));
        assert_eq!(
            contexts.find(None).map(|_| ()).map_err(|e| e.code()),
            Err(Code::NoContext)
        );
        let created = contexts.create("a").expect("a new context");
        let mode = std::fs::metadata(&created.directory)
            .expect("it exists")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o700);
        assert_eq!(
            contexts.create("a").map(|_| ()).map_err(|e| e.code()),
            Err(Code::ContextExists)
        );
        contexts.select("a").expect("it exists");
        created
            .save_managers(&["127.0.0.1:1".into()])
            .expect("its directory is writable");
        let found = contexts.find(None).expect("a context is selected");
        assert_eq!(
            found.managers().expect("the addresses were saved"),
            ["127.0.0.1:1"]
        );
        assert_eq!(contexts.select("b").map_err(|e| e.code()), Err(Code::NoContext));
        contexts.remove("a").expect("it exists");
        assert_eq!(contexts.current(), None);
        assert!(contexts.names().expect("readable").is_empty());
    }

    #[test]
    fn directory_of_an_interrupted_login_is_reused_unless_it_has_a_key() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let contexts = ContextStore::under(directory.path());
        for name in ["empty", "complete"] {
            std::fs::create_dir_all(contexts.at(name).directory).expect("the directory is writable");
        }
        std::fs::write(contexts.at("complete").key_file(), "key").expect("the directory is writable");
        let create = |name| contexts.create(name).map(drop).map_err(|error| error.code());
        assert_eq!(create("empty"), Ok(()));
        assert_eq!(create("complete"), Err(Code::ContextExists));
    }

    #[test]
    fn context_with_shared_managers_learns_their_later_addresses() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let contexts = ContextStore::under(directory.path());
        let [admin, provider] =
            ["admin", "provider"].map(|name| contexts.create(name).expect("a new context"));
        admin.save_managers(&["a".into(), "b".into()]).expect("writable");
        admin.share_managers_of(&provider).expect("writable");
        provider
            .save_managers(&["c".into(), "b".into()])
            .expect("writable");
        assert_eq!(admin.managers().expect("readable"), ["a", "b", "c"]);
    }

    #[test]
    fn context_name_with_path_traversal_is_rejected() {
        for bad in ["", ".", "..", "../x", "a/b", "-x", ".hidden"] {
            assert!(name(bad).is_err(), "{bad}");
        }
        assert!(name("prod-1.eu").is_ok());
    }

    #[test]
    fn stable_name_survives_any_number_of_replaced_managers() {
        let stable = "cluster.example:7443".to_owned();
        let mut saved = vec!["10.0.0.1:7443".to_owned(), stable.clone()];
        for n in 0..2 * MAX_ADDRESSES {
            let members = [format!("10.0.1.{n}:7443"), format!("manager-{n}.example:7443")];
            saved = reorder(&saved, 0, &members).expect("the managers have changed");
            assert!(
                saved.len() <= MAX_ADDRESSES && saved.contains(&stable),
                "{saved:?}"
            );
            assert_eq!(saved[1..3], members);
        }
    }

    #[test]
    fn saved_manager_addresses_start_with_the_last_reachable_one_and_omit_removed_managers() {
        let address = |host: &str| format!("[fd00::{host}]:7443");
        let list = |text: &str| text.split_whitespace().map(address).collect::<Vec<_>>();
        for (kept, answered, members, want) in [
            ("a b c", 1, "a b d", Some("b a d")),
            ("a b", 0, "a b", None),
            ("a", 0, "", None),
            ("a", 0, "b b", Some("a b")),
        ] {
            assert_eq!(
                reorder(&list(kept), answered, &list(members)),
                want.map(list),
                "{kept} {members}"
            );
        }
    }
}
