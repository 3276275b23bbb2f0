//! Signs what a worker needs at the trust level `services` before it lets anything use a volume.

use bulkhead_proto::{Digest, stack_name};
use bulkhead_trust::{SignedContent, Target};

use crate::Frontend;
use crate::error::{ClientError, Code};
use crate::trust::{DigestOrigin, SigningSession};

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
