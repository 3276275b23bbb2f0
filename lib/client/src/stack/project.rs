//! Keeps a stack file from replacing the stack of another project.
//!
//! A stack's author chooses its default name, through the `name` key, a `.env` file or the name of the directory. The
//! configuration directory therefore records the project from which the user last deployed each stack. Any other project
//! changes that stack only if the user names it.

use std::fs::DirBuilder;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use bulkhead_proto::object::current_spec;
use bulkhead_proto::permission::Permission;
use bulkhead_proto::stack_name;
use bulkhead_proto::wire::object::Object as Any;
use bulkhead_proto::wire::{Kind, ListRequest};

use super::LoadedStack;
use crate::connection::ApiConnection;
use crate::{ClientConfig, ClientError, Code, context, text};

/// The kinds of objects that put a stack's name in use. Images do not, because a failed first deployment leaves them behind.
const KINDS: [Kind; 7] = [
    Kind::Service,
    Kind::Secret,
    Kind::Config,
    Kind::Volume,
    Kind::Network,
    Kind::Registry,
    Kind::Grant,
];

impl LoadedStack {
    /// Fails if the stack's name is in use, and its author rather than the user has chosen it.
    pub(super) async fn check_project(
        &self,
        connection: &mut ApiConnection,
        config: &ClientConfig,
    ) -> Result<(), ClientError> {
        if self.application.is_named_by_user {
            return Ok(());
        }
        let directory = records_directory(connection, config).await?;
        let recorded = directory.and_then(|directory| std::fs::read(directory.join(&self.name)).ok());
        if (recorded.is_some() && recorded == self.project()) || !self.is_in_use(connection).await? {
            return Ok(());
        }
        // A credential for one stack leaves the author no choice.
        let access = connection.access().await?;
        if access.scopes(Permission::Deploy).all(|stack| stack == self.name) {
            return Ok(());
        }
        let name = &self.name;
        let reason = format!(
            "the stack already has objects or grants, and you did not last deploy it from {}",
            self.file
        );
        let help = format!(
            "if this file is meant for that stack, add its name to the command, like: bulkhead stack deploy {name}; \
             otherwise add another name"
        );
        Err(ClientError::new(
            Code::OtherOwner,
            format!("stack {name}"),
            reason,
            help,
        ))
    }

    /// Records that the stack has been deployed from this project.
    pub(super) async fn record_project(
        &self,
        connection: &mut ApiConnection,
        config: &ClientConfig,
    ) -> Result<(), ClientError> {
        let Some(directory) = records_directory(connection, config).await? else {
            return Ok(());
        };
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
        created.map_err(|error| context::unwritable(&directory, error))?;
        context::replace(&directory, &self.name, &self.project().unwrap_or_default())
    }

    /// Returns what identifies the project: the resolved paths of its directory and of its first stack file. A stack file
    /// from a pipe belongs to no project.
    fn project(&self) -> Option<Vec<u8>> {
        let file = self.application.files.first()?;
        let file = Some(file).filter(|file| file.as_os_str() != "-" && file.is_file())?;
        let paths = [self.directory.canonicalize().ok()?, file.canonicalize().ok()?];
        Some(paths.map(|path| path.as_os_str().as_bytes().to_vec()).join(&0u8))
    }

    /// Returns whether the cluster has an object to which the stack's name gives access.
    async fn is_in_use(&self, connection: &mut ApiConnection) -> Result<bool, ClientError> {
        for kind in KINDS {
            let listed = connection.list(ListRequest::of(kind)).await?;
            let mut objects = listed
                .iter()
                .filter_map(|item| item.object.as_ref()?.object.as_ref());
            if objects.any(|object| is_available_to(object, &self.name)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Returns whether `stack` owns an object of one of the [`KINDS`], or has been given access to it.
fn is_available_to(object: &Any, stack: &str) -> bool {
    let is_shared = |stacks: &[String]| stacks.iter().any(|shared| shared == stack);
    match object {
        Any::Service(service) => current_spec(service).is_some_and(|spec| spec.stack == stack),
        Any::Secret(secret) => secret.stack == stack || is_shared(&secret.shared_with),
        Any::Config(config) => config.stack == stack || is_shared(&config.shared_with),
        Any::Volume(volume) => volume.stack == stack || is_shared(&volume.shared_with),
        Any::Network(network) => network.stack == stack || is_shared(&network.shared_with),
        Any::Registry(registry) => is_shared(&registry.shared_with),
        Any::Grant(grant) => grant.stack == stack || stack_name::prefix(&grant.service) == Some(stack),
        _ => false,
    }
}

/// Returns the directory that has a record for each stack of the cluster. A credential without a context, such as that of a
/// CI job, uses no configuration files.
async fn records_directory(
    connection: &mut ApiConnection,
    config: &ClientConfig,
) -> Result<Option<PathBuf>, ClientError> {
    let credential = connection.credential();
    if credential.is_some_and(|credential| credential.context_name().is_none()) {
        return Ok(None);
    }
    let cluster_id = connection.status().await?.cluster_id;
    Ok(Some(config.directory.join("stacks").join(text::hex(&cluster_id))))
}
