//! Signs what a worker needs at the trust level `services` before it lets anything use a volume.

use bulkhead_proto::feature::GatedFeature;
use bulkhead_proto::mount::may_use;
use bulkhead_proto::object::{StateObject as _, current_spec};
use bulkhead_proto::wire::{
    CreateVolumeRequest, MoveVolumeRequest, MovedVolume, Node, Service, SignedArchive, Volume, VolumeMount,
    VolumePermit,
};
use bulkhead_proto::{Digest, NodeId, stack_name};
use bulkhead_trust::{SignedContent, Target, TrustLevel, path};

use super::replacement_request;
use crate::connection::Control;
use crate::error::{ClientError, Code, from_status};
use crate::service::signing::ServiceDefinitionSigner;
use crate::trust::{DigestOrigin, SigningSession, TargetToSign};
use crate::{Client, Frontend, text};

const DAY_MS: i64 = 86_400_000;
/// The length of a complete restic ID, which is a SHA-256 digest.
const SNAPSHOT_ID_DIGITS: usize = 64;

/// Signs the permit with which a worker fills the new volume of a move or a restore.
#[derive(Debug)]
pub struct VolumePermitSigner(Box<SigningSession>);

impl VolumePermitSigner {
    /// Returns a signer, or `None` if a worker writes to the volume `name` without a permit.
    pub async fn open(
        client: &Client,
        frontend: &mut dyn Frontend,
        name: &str,
    ) -> Result<Option<Self>, ClientError> {
        let Some(Self(mut session)) = Self::open_for_job(client, frontend).await else {
            return Ok(None);
        };
        let services: Vec<Service> = session.remote.connection.all().await?;
        let writes = |mount: &VolumeMount| !mount.read_only && may_use(mount, name);
        let allows_writes = services
            .iter()
            .filter_map(current_spec)
            .any(|spec| spec.allow_exec && spec.volumes.iter().any(writes));
        Ok((!allows_writes).then_some(Self(session)))
    }

    /// Like [`Self::open`], for a restore by a backup job. That needs a permit even if another service allows exec.
    pub async fn open_for_job(client: &Client, frontend: &mut dyn Frontend) -> Option<Self> {
        let session = match Box::pin(SigningSession::open(client)).await {
            Ok(session) => Box::new(session),
            // The metadata of a restored cluster may be outdated. That must not block its volumes at a lower level.
            Err(error) => {
                frontend.warn(&format!(
                    "warning: no permit is signed, which the trust level 'services' would need: {}",
                    error.reason()
                ));
                return None;
            }
        };
        if session.policy().level < TrustLevel::Services {
            return None;
        }
        Some(Self(session))
    }

    /// Permits `node` to fill one replacement of `volume`, with the archive that has the digest `archive`, or else with any
    /// archive. `name` is what the user has called the volume. `others` are the volumes that move with it. Signs nothing
    /// if the managers would deny the operation.
    pub async fn sign(
        mut self,
        frontend: &mut dyn Frontend,
        name: &str,
        volume: &Volume,
        node: &Node,
        archive: Option<Digest>,
        others: Vec<MovedVolume>,
    ) -> Result<SignedArchive, ClientError> {
        check_named(name, volume)?;
        let moves_with = archive.is_none().then_some(others);
        Box::pin(self.dry_run(&format!("volume {name}"), volume, node, moves_with)).await?;
        let origin = match archive {
            Some(_) => DigestOrigin::LOCAL,
            None => {
                DigestOrigin::Verified("for your move; a manager relays the files, and could change them")
            }
        };
        let signed = SignedArchive {
            stack: volume.stack.clone(),
            digest: archive.map_or_else(Vec::new, |digest| digest.as_bytes().to_vec()),
            permit: Some(permit_for(volume, text::now_ms())),
        };
        let statement = statement_for(node, name, |id| {
            SignedContent::of_volume_import(&signed, name, id)
        })?;
        Box::pin(sign_statement(
            &mut self.0,
            frontend,
            &volume.stack,
            &statement,
            origin,
        ))
        .await?;
        Ok(signed)
    }

    /// Like [`Self::sign`], for a restore by a backup job of `stack`. An empty `snapshot` permits any content.
    pub async fn sign_restore(
        mut self,
        frontend: &mut dyn Frontend,
        stack: &str,
        name: &str,
        volume: &Volume,
        node: &Node,
        snapshot: &str,
    ) -> Result<VolumePermit, ClientError> {
        check_named(name, volume)?;
        // The dry run would reject a restore that takes over from a failed one, or from that of a disaster recovery.
        if volume
            .restore
            .as_ref()
            .is_none_or(|restore| restore.is_active() && !restore.keeps_trying)
        {
            Box::pin(self.dry_run(&format!("volume {name}"), volume, node, None)).await?;
        }
        let origin = DigestOrigin::Verified(if snapshot.len() == SNAPSHOT_ID_DIGITS {
            "for your restore of this snapshot"
        } else {
            "for your restore; unless --snapshot has all 64 digits, a manager could choose the files"
        });
        let permit = permit_for(volume, text::now_ms());
        let statement = statement_for(node, name, |id| {
            SignedContent::of_volume_restore(stack, name, id, snapshot, permit)
        })?;
        Box::pin(sign_statement(&mut self.0, frontend, stack, &statement, origin)).await?;
        Ok(permit)
    }

    /// Fails if the managers would deny the move with the volumes `moves_with`, or else a restore.
    async fn dry_run(
        &mut self,
        subject: &str,
        volume: &Volume,
        node: &Node,
        moves_with: Option<Vec<MovedVolume>>,
    ) -> Result<(), ClientError> {
        let connection = &mut self.0.remote.connection;
        // An older manager would ignore `dry_run`.
        GatedFeature::VolumePermits
            .require(connection.status().await?.feature_version)
            .map_err(|error| from_status(&error.into(), subject))?;
        let node = text::id(&node.id);
        if let Some(others) = moves_with {
            let request = MoveVolumeRequest {
                request_id: text::new_id().to_vec(),
                selector: text::id(&volume.id),
                node,
                permit: None,
                dry_run: true,
                others,
                accept_data_loss: false,
            };
            connection.change(subject, request, Control::move_volume).await?;
        } else {
            let request = CreateVolumeRequest {
                dry_run: true,
                ..replacement_request(volume, node)
            };
            connection
                .change(subject, request, Control::create_volume)
                .await?;
        }
        Ok(())
    }
}

/// Returns the permit that `build` makes for the ID of `node`.
fn statement_for(
    node: &Node,
    volume: &str,
    build: impl FnOnce(NodeId) -> Option<SignedContent>,
) -> Result<SignedContent, ClientError> {
    NodeId::try_from(&node.id[..])
        .ok()
        .and_then(build)
        .ok_or_else(|| {
            let reason = "the manager returned an invalid node ID or stack name";
            ClientError::new(
                Code::UnexpectedResponse,
                format!("volume {volume}"),
                reason,
                "try again",
            )
        })
}

/// Fails unless `name`, by which the user has selected `volume`, is its name.
fn check_named(name: &str, volume: &Volume) -> Result<(), ClientError> {
    if volume.name == name {
        return Ok(());
    }
    let reason = format!(
        "a manager returned the volume {}, but the CLI signs only for a volume that you select by its name",
        volume.name
    );
    let help = "specify the name instead of an ID; if you did, that manager may be compromised";
    Err(ClientError::new(
        Code::NotSigned,
        format!("volume {name}"),
        reason,
        help,
    ))
}

/// Returns the terms of a permit, which lasts for one to two days.
///
/// A command that waits for other key holders is repeated, and must then build the same terms. They therefore change only
/// with the day, and with the volume's version, which each attempt to replace the volume raises.
fn permit_for(volume: &Volume, now_ms: i64) -> VolumePermit {
    VolumePermit {
        expires_at: (now_ms / DAY_MS + 2) * DAY_MS,
        serial: volume.version(),
    }
}

/// Lets the key of `stack` sign uses of `volume`. Returns the digest with which that can be revoked.
pub async fn sign_access(
    session: &mut SigningSession,
    frontend: &mut dyn Frontend,
    stack: &str,
    volume: &str,
) -> Result<Digest, ClientError> {
    let access = SignedContent::of_volume_access(stack, volume);
    let owner = stack_name::prefix(volume).unwrap_or_default();
    let origin = DigestOrigin::Verified("lets that stack read and write the volume");
    Box::pin(sign_statement(session, frontend, owner, &access, origin)).await?;
    Ok(access.digest)
}

/// Returns the target that lets nodes replicate `volume`, for a user who has asked for that.
pub fn replication_target(volume: &str) -> TargetToSign {
    let path = path::volume_replication(volume);
    let target = Target::of(path.as_bytes());
    let origin =
        DigestOrigin::Verified("for two copies; a compromised manager could then change the volume's files");
    (path, target, origin)
}

/// Lets nodes replicate the volume with the name `volume`. Does nothing below the trust level `services`.
pub async fn sign_replication(
    client: &Client,
    frontend: &mut dyn Frontend,
    volume: &str,
) -> Result<(), ClientError> {
    let Some(mut signer) = Box::pin(ServiceDefinitionSigner::open(client)).await? else {
        return Ok(());
    };
    signer.add_replication(volume);
    Box::pin(signer.sign(frontend, stack_name::prefix(volume).unwrap_or_default())).await
}

/// Removes the signature for the replication of `volume`, if there is one. A failure is only a warning, because the managers deny the
/// end of a replication that is still signed.
pub async fn withdraw_replication(client: &Client, frontend: &mut dyn Frontend, volume: &str) {
    let path = path::volume_replication(volume);
    let stack = stack_name::prefix(volume).unwrap_or_default();
    let withdrawn = match Box::pin(SigningSession::open(client)).await {
        Ok(mut session) => Box::pin(session.withdraw_target(frontend, stack, &path)).await,
        Err(error) if error.code() == Code::NotReady => Ok(()),
        Err(error) => Err(error),
    };
    if let Err(error) = withdrawn {
        warn_still_signed(frontend, volume, &error);
    }
}

/// Like [`withdraw_replication`], after a request for two copies was rejected. A volume that has them keeps its signature.
pub async fn withdraw_unused_replication(client: &mut Client, frontend: &mut dyn Frontend, volume: &str) {
    match Box::pin(super::find(&mut client.connection, volume)).await {
        Ok(found) if found.replicas > 1 && !found.removing => {}
        Err(error) if error.code() != Code::NotFound => warn_still_signed(frontend, volume, &error),
        Ok(_) | Err(_) => Box::pin(withdraw_replication(client, frontend, volume)).await,
    }
}

fn warn_still_signed(frontend: &mut dyn Frontend, volume: &str, error: &ClientError) {
    frontend.warn(&format!(
        "warning: the replication of volume {} may still be signed: {}; 'bulkhead trust check' lists a volume with one copy \
         that has such a signature",
        bulkhead_proto::text::printable(volume),
        error.reason()
    ));
}

/// Signs a target of `stack` whose content is its path.
async fn sign_statement(
    session: &mut SigningSession,
    frontend: &mut dyn Frontend,
    stack: &str,
    statement: &SignedContent,
    origin: DigestOrigin,
) -> Result<(), ClientError> {
    if let Err(denial) = statement.check_not_revoked(session.policy()) {
        return Err(ClientError::new(
            Code::TrustDenied,
            "trust",
            denial.to_string(),
            denial.hint(),
        ));
    }
    let target = Target::of(statement.path.as_bytes());
    let targets = [(statement.path.clone(), target, origin)];
    session.sign_targets(frontend, stack, &targets).await?;
    // The session skips what the user of one stack cannot sign.
    if session.find(&statement.path).await? == Some(target) {
        return Ok(());
    }
    let help = "have a holder of the cluster's key, or of the key of the volume's stack, run the command";
    Err(ClientError::new(
        Code::NoSigningKey,
        statement.subject.as_str(),
        "this machine has no key that may sign it",
        help,
    ))
}
