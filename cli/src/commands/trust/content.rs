//! `trust sign`, `trust revoke` and `trust check`: allow, deny and check images, OS images and service definitions.

use std::collections::BTreeSet;
use std::path::PathBuf;

use bulkhead_client::connection::ApiConnection;
use bulkhead_client::trust::settings::VariableValues;
use bulkhead_client::trust::{
    DigestOrigin, SigningSession, TrustChangeOutcome, check_image_not_revoked, image_targets,
    requested_image_targets,
};
use bulkhead_client::volume::signing::{replication_target, sign_access};
use bulkhead_proto::wire::{Image, Service, ServiceSpec, Task, Volume};
use bulkhead_proto::{Digest, limits};
use bulkhead_providers::trust::os_image::{self, image_of, readable_groups};
use bulkhead_trust::{
    ExpiryCheck, MetadataFiles, RepositoryEditor, ServiceDefinition, Target, TrustError, TrustLevel,
    TrustedRepository, role,
};
use clap::Args;
use serde::Serialize;

use crate::app::{CliInvocation, ObjectName};
use crate::args::parsers::{self, image_name};
use crate::commands::image;
use crate::commands::owner::OwnerStackArgs;
use crate::commands::service::signing::{requested_tag_path, sign_running_services};
use crate::commands::service::{self, newest};
use crate::error::{CliError, Code, Exit};
use crate::output::{FilterArgs, OutputTable, OutputTableRow, text, to_value};

/// Flags of `trust sign`.
#[derive(Debug, Args)]
pub(super) struct TrustSignArgs {
    /// Images, which are pulled if necessary. With NAME:TAG@sha256:DIGEST, you do not rely on the managers for the digest
    #[arg(required_unless_present_any = ["running", "os", "volume"], value_name = "IMAGE", value_parser = image_name)]
    images: Vec<String>,
    #[command(flatten)]
    owner: OwnerStackArgs,
    /// Sign the OS image in this directory, which 'os build' wrote; may be repeated
    #[arg(long, value_name = "DIR", conflicts_with_all = ["images", "stack", "running"])]
    os: Vec<PathBuf>,
    /// Sign the images and definitions of all services, the replication of volumes, and the OS images of all groups, exactly as the managers report them
    #[arg(long, conflicts_with_all = ["images", "stack"])]
    running: bool,
    /// Let the key of --stack sign services and archives for this volume, whose name lacks that stack's prefix
    #[arg(long, value_name = "NAME", value_parser = parsers::file_name, requires = "stack", conflicts_with_all = ["images", "os", "running"])]
    volume: Option<String>,
}

/// Flags of `trust revoke`.
#[derive(Debug, Args)]
pub(super) struct TrustRevokeArgs {
    /// An image, a service (for its current definition), or sha256:DIGEST, such as the digest of an OS image
    name: String,
    /// The stack that owns the image
    #[arg(long, value_name = "STACK", value_parser = parsers::name)]
    stack: Option<String>,
    /// Also scale the services that run it to 0, including global ones
    #[arg(long)]
    stop: bool,
    /// Remove the revocation instead
    #[arg(long, conflicts_with = "stop")]
    undo: bool,
}

/// The content that a command has signed or revoked.
#[derive(Serialize)]
struct SignedContent<'a> {
    digest: &'a str,
}

pub(super) async fn sign(app: &mut CliInvocation<'_>, args: TrustSignArgs) -> Result<(), CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    session.require_key_holders()?;
    if args.running {
        let level = session.policy().level;
        let unsigned = running_targets(app, &mut session, level).await?;
        let targets = Vec::from_iter(
            unsigned
                .into_iter()
                .map(|(path, target)| (path, target, DigestOrigin::Reported)),
        );
        return session.sign_targets(app, "", &targets).await;
    }
    if !args.os.is_empty() {
        let images = args.os.iter().map(|directory| os_image::open(directory));
        let images = images.collect::<Result<Vec<_>, _>>()?;
        os_image::sign_os_images(app, &mut session, &Vec::from_iter(&images)).await?;
        return images.iter().try_for_each(|image| {
            let digest = image.digest().to_string();
            app.show_item(|| format!("{digest}\n"), || SignedContent { digest: &digest })
        });
    }
    let policy = session.policy().clone();
    let stack = args.owner.image_stack(&mut session.remote.connection).await?;
    if !args.owner.is_given() && !stack.is_empty() {
        session.check_reported_stack(&stack)?;
    }
    if let Some(volume) = &args.volume {
        let digest = Box::pin(sign_access(&mut session, app, &stack, volume))
            .await?
            .to_string();
        return app.show_item(|| format!("{digest}\n"), || SignedContent { digest: &digest });
    }
    let connection = &mut session.remote.connection;
    let mut targets = Vec::new();
    for name in &args.images {
        Box::pin(image::resolve(app, connection, &stack, name, None)).await?;
        let image = image::find(connection, &stack, name).await?;
        check_image_name(&stack, name, &image)?;
        check_image_not_revoked(&policy, &image)?;
        targets.extend(requested_image_targets(
            name,
            &image,
            &digest_origin(name, &image)?,
        )?);
    }
    session.sign_targets(app, &stack, &targets).await?;
    args.images
        .iter()
        .try_for_each(|name| app.show_item_name(&ObjectName::local(name)))
}

/// Returns the TUF target path of the tag `name`. Fails unless `image` has that name in `stack`. A manager could otherwise
/// choose the name for which a digest is signed, or the image that is revoked.
fn check_image_name(stack: &str, name: &str, image: &Image) -> Result<String, CliError> {
    requested_tag_path(stack, name, image).ok_or_else(|| {
        CliError::new(
            Code::UnexpectedResponse,
            format!("image {name}"),
            format!("a manager returned the image {}", image.name),
            "specify the name instead of an ID; if you did, that manager may be compromised",
        )
    })
}

/// Returns where the digest of the image `name` came from. Fails if `name`
/// includes a digest, and the managers returned an image with a different one.
fn digest_origin(name: &str, image: &Image) -> Result<DigestOrigin, CliError> {
    match name.split_once("@sha256:") {
        None => Ok(DigestOrigin::Reported),
        Some((_, hex)) if hex == text::hex(&image.manifest_digest) => {
            Ok(DigestOrigin::Verified("from your command line"))
        }
        Some(_) => {
            let reason = format!(
                "the manager returned an image with the digest sha256:{}",
                text::hex(&image.manifest_digest)
            );
            Err(CliError::new(
                Code::UnexpectedResponse,
                format!("image {name}"),
                reason,
                "a manager may be compromised",
            ))
        }
    }
}

/// Returns the images, OS images and service definitions that must be signed so that all services and groups keep running at the
/// trust level `level`. At the level `services`, this also attaches a definition to each service, which
/// restarts no task.
pub(super) async fn running_targets(
    app: &mut CliInvocation<'_>,
    session: &mut SigningSession,
    level: TrustLevel,
) -> Result<Vec<(String, Target)>, CliError> {
    let connection = &mut session.remote.connection;
    let services: Vec<Service> = connection.all().await?;
    let used = BTreeSet::from_iter(services.iter().map(|service| newest(service).image_id));
    let mut targets = os_image::group_targets(connection).await?;
    for image in connection
        .all::<Image>()
        .await?
        .iter()
        .filter(|image| used.contains(&image.id))
    {
        targets.extend(image_targets(image, &DigestOrigin::Reported)?);
    }
    if level >= TrustLevel::Services {
        let volumes: Vec<Volume> = connection.all().await?;
        for volume in volumes.iter().filter(|volume| volume.replicas > 1) {
            // A malformed name could stand for another path.
            if bulkhead_trust::SignedContent::of_volume_replication(&volume.name).is_some() {
                let (path, target, _) = replication_target(&volume.name);
                targets.push((path, target, DigestOrigin::Reported));
            }
        }
        let definitions = Box::pin(sign_running_services(app, connection)).await?;
        for definition in definitions {
            targets.push((definition.path(), definition.target(), DigestOrigin::Reported));
            session.notes.add_definition(definition, VariableValues::Shown);
        }
    }
    session.unsigned(&targets).await
}

pub(super) async fn revoke(app: &mut CliInvocation<'_>, args: TrustRevokeArgs) -> Result<(), CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    let digest = Box::pin(digest_of(&mut session, &args)).await?;
    let platforms = platform_digests(&session.remote.connection.all::<Image>().await?, digest);
    let edit = |editor: &mut RepositoryEditor<'_>| {
        let mut policy = editor.document(role::TARGETS)?.policy()?;
        if args.undo {
            // A manager lists the platforms, so they must not decide which revocations are lifted.
            policy.revoked.remove(&digest.to_string());
        } else {
            policy.revoked.insert(digest.to_string());
            policy.revoked.extend(platforms.iter().map(ToString::to_string));
        }
        editor.set_policy(&policy)
    };
    // A second run, for example with --stop, needs no signature.
    let is_due = session.policy().revoked.contains(&digest.to_string()) == args.undo;
    let description = format!("{} {digest}", if args.undo { "allow" } else { "revoke" });
    if is_due {
        let outcome = match session.remote.key_holders_root() {
            Some(_) => Box::pin(session.submit(app, &description, edit)).await?,
            None => Box::pin(session.submit_to_managers(app, &description, edit)).await?,
        };
        if outcome != TrustChangeOutcome::Published && !args.stop {
            return Ok(());
        }
    }
    let digest_text = digest.to_string();
    app.show(
        || format!("{digest}\n"),
        || SignedContent { digest: &digest_text },
    )?;
    if args.undo {
        return Ok(());
    }
    let connection = &mut session.remote.connection;
    for group in readable_groups(connection).await? {
        if image_of(&group).is_some_and(|image| image.digest == digest.as_bytes()) {
            app.print_stderr(&format!(
                "group {} still uses it, and cannot create machines; commit another image with 'bulkhead group commit'",
                group.name
            ));
        }
    }
    let services: Vec<Service> = connection.all().await?;
    let tasks: Vec<Task> = connection.all().await?;
    let revoked = BTreeSet::from_iter(platforms.iter().copied().chain([digest]));
    for listed in services.iter().filter(|listed| !listed.removing) {
        let Some(spec) = revoked_spec(listed, &tasks, &revoked) else {
            continue;
        };
        let name = &spec.name;
        if args.stop {
            // The leader sets the replica count of a global service.
            let stop = |spec: &mut ServiceSpec| {
                (spec.global, spec.replicas) = (false, 0);
                Ok(())
            };
            Box::pin(service::apply(connection, &text::id(&listed.id), stop)).await?;
            let mode = if spec.global {
                ", and is no longer global"
            } else {
                ""
            };
            app.print_stderr(&format!("service {name} is scaled to 0{mode}"));
            if u128::from(spec.stop_grace_ms) > limits::STOP_GRACE.as_millis() {
                app.print_stderr(&format!(
                    "its tasks can run for another {} s; to kill them sooner, run 'bulkhead service rm --force {name}'",
                    spec.stop_grace_ms / 1000
                ));
            }
        } else {
            // `service update` signs no change to a revoked definition.
            let is_image = revoked
                .iter()
                .any(|digest| spec.image_digest == digest.as_bytes());
            let fix = if is_image {
                "update the service"
            } else {
                "roll it back, deploy another version"
            };
            app.print_stderr(&format!("service {name} still runs it; {fix}, or add --stop"));
        }
    }
    Ok(())
}

/// Returns the digests of the per-platform manifests in the image index `digest`, if a publisher has signed
/// that index. The publisher may also have signed those manifests, and a registry could then offer them
/// without the index.
fn platform_digests(images: &[Image], digest: Digest) -> BTreeSet<Digest> {
    let is_match =
        |image: &&Image| image.manifest_digest == digest.as_bytes() && !image.signatures.is_empty();
    let manifests = images.iter().filter(is_match).flat_map(|image| &image.manifests);
    manifests
        .filter_map(|manifest| {
            manifest.manifest_digest[..]
                .try_into()
                .ok()
                .map(Digest::from_bytes)
        })
        .collect()
}

/// Returns the spec with which `service` runs one of the `revoked` digests. That may be an older spec, whose tasks an
/// unfinished update has not replaced.
fn revoked_spec<'a>(
    service: &'a Service,
    tasks: &[Task],
    revoked: &BTreeSet<Digest>,
) -> Option<&'a ServiceSpec> {
    let uses = |spec: &ServiceSpec, digest: &Digest| {
        spec.image_digest == digest.as_bytes()
            || (!spec.definition.is_empty() && Digest::of(&spec.definition) == *digest)
    };
    let has_task = |number: u64| {
        let mut live = tasks.iter().filter(|task| task.is_live());
        live.any(|task| task.service_id == service.id && task.spec_version == number)
    };
    let mut newest_first = service.versions.iter().rev().enumerate();
    newest_first.find_map(|(age, version)| {
        let spec = version.spec.as_ref()?;
        let is_revoked = revoked.iter().any(|digest| uses(spec, digest));
        let has_replicas = spec.global || spec.replicas > 0;
        (is_revoked && ((age == 0 && has_replicas) || has_task(version.number))).then_some(spec)
    })
}

/// Returns the digest that the argument of `trust revoke` stands for. A manager resolves a name, so after `trust init`
/// the signed metadata must confirm its answer.
async fn digest_of(session: &mut SigningSession, args: &TrustRevokeArgs) -> Result<Digest, CliError> {
    let name = args.name.as_str();
    if let Ok(digest) = name.rsplit('@').next().unwrap_or(name).parse() {
        return Ok(digest);
    }
    let (digest, paths) = resolve_name(&mut session.remote.connection, args).await?;
    if session.remote.key_holders_root().is_none() {
        return Ok(digest);
    }
    let confirmed = session
        .remote
        .read(|repository, files| is_signed_at(repository, files, &paths, digest));
    if Box::pin(confirmed).await? {
        return Ok(digest);
    }
    let reason =
        format!("a manager reports the digest {digest}, which is not what is signed under this name");
    let help = "specify sha256:DIGEST; 'bulkhead trust export' writes the signed digests";
    Err(CliError::new(Code::NotSigned, name, reason, help))
}

/// Returns whether the first of `paths` that the metadata lists has `digest`. Expired metadata counts, so that it never
/// delays a revocation.
fn is_signed_at(
    repository: &mut TrustedRepository,
    files: &MetadataFiles,
    paths: &[String],
    digest: Digest,
) -> Result<bool, TrustError> {
    for listed in paths {
        if let Some(entry) = repository.find(listed, files, ExpiryCheck::Skip)? {
            return Ok(entry.target().is_some_and(|target| target.digest == digest));
        }
    }
    Ok(false)
}

/// Returns the digest that the managers report for the name in `args`, and the TUF target paths that can confirm it.
async fn resolve_name(
    connection: &mut ApiConnection,
    args: &TrustRevokeArgs,
) -> Result<(Digest, Vec<String>), CliError> {
    let (name, stack) = (args.name.as_str(), args.stack.as_deref().unwrap_or_default());
    let image = match image::find(connection, stack, name).await {
        Err(error) if error.code() == Code::NotFound => None,
        image => Some(image?),
    };
    let services: Vec<Service> = connection.all().await?;
    let spec = services
        .iter()
        .map(newest)
        .find(|spec| spec.name == name && !spec.definition.is_empty());
    let (reason, help) = match (image, spec) {
        (Some(image), None) => {
            let tag_path = check_image_name(stack, name, &image)?;
            let (digest_path, target, _) = image_targets(&image, &DigestOrigin::Reported)?.swap_remove(0);
            return Ok((target.digest, vec![tag_path, digest_path]));
        }
        (None, Some(spec)) => {
            let paths = Vec::from_iter(definition_path(name, &spec.definition));
            return Ok((Digest::of(&spec.definition), paths));
        }
        (Some(_), Some(spec)) => (
            "both an image and a service have this name",
            format!(
                "add the image's tag, or revoke the service's definition as {}",
                Digest::of(&spec.definition)
            ),
        ),
        (None, None) => (
            "no image and no signed service has this name",
            "add --stack for the image of a stack, or specify sha256:DIGEST".to_owned(),
        ),
    };
    Err(CliError::new(Code::NotFound, name, reason, help))
}

/// Returns the TUF target path that can confirm `definition` as that of the service `name`. There is none if the key of
/// another stack could sign that path.
fn definition_path(name: &str, definition: &[u8]) -> Option<String> {
    let definition = ServiceDefinition::parse(definition).ok()?;
    (definition.spec().name == name && !definition.has_foreign_name()).then(|| definition.path())
}

/// The reason why a service may not run at a trust level.
#[derive(Serialize)]
struct TrustProblemJson<'a> {
    /// The name of the service or the volume.
    name: &'a str,
    problem: &'a str,
}

pub(super) async fn check(app: &mut CliInvocation<'_>, level: TrustLevel) -> Result<Exit, CliError> {
    let mut session = SigningSession::open(&app.client()?).await?;
    let services: Vec<Service> = session.remote.connection.all().await?;
    let images: Vec<Image> = session.remote.connection.all().await?;
    let mut problems = Vec::new();
    for spec in services.iter().map(newest) {
        let mut needed = Vec::new();
        if let Some(image) = images.iter().find(|image| image.id == spec.image_id) {
            let (path, target, _) = image_targets(image, &DigestOrigin::Reported)?.swap_remove(0);
            needed.push((format!("image {}", spec.image_name), Some((path, target))));
        }
        if level >= TrustLevel::Services {
            let definition = ServiceDefinition::parse(&spec.definition).ok();
            needed.push((
                "its definition".to_owned(),
                definition.map(|signed| (signed.path(), signed.target())),
            ));
        }
        for (what, entry) in needed {
            let problem = match entry {
                Some((_, target)) if session.policy().revoked.contains(&target.digest.to_string()) => {
                    "is revoked"
                }
                Some((path, target)) if session.find(&path).await? == Some(target) => {
                    if level == TrustLevel::Pinned || session.remote.key_holders_root().is_some() {
                        continue;
                    }
                    "is signed only by the managers"
                }
                _ => "is not signed",
            };
            problems.push((spec.name.clone(), format!("{what} {problem}")));
        }
    }
    if level >= TrustLevel::Services {
        problems.extend(Box::pin(replication_problems(&mut session)).await?);
    }
    let rows = Vec::from_iter(problems.into_iter().map(|(name, problem)| OutputTableRow {
        id: name.clone(),
        json: to_value(TrustProblemJson {
            name: &name,
            problem: &problem,
        }),
        cells: vec![name, problem],
    }));
    if rows.is_empty() {
        app.info(&format!("every service may run at the level {level}"));
    }
    let exit = if rows.is_empty() {
        Exit::Done
    } else {
        Exit::Changes
    };
    let listing = OutputTable {
        headers: &["NAME", "PROBLEM"],
        keys: &["name"],
        rows,
    };
    app.list(listing, &FilterArgs::default())?;
    Ok(exit)
}

/// Returns the name and the problem of each volume whose signature for replication does not match its number of copies.
async fn replication_problems(session: &mut SigningSession) -> Result<Vec<(String, String)>, CliError> {
    let mut volumes: Vec<Volume> = session.remote.connection.all().await?;
    volumes.retain(|volume| !volume.removing && volume.replaces.is_empty());
    let mut problems = Vec::new();
    for volume in volumes {
        let (path, target, _) = replication_target(&volume.name);
        let is_revoked = session.policy().revoked.contains(&target.digest.to_string());
        let is_signed = !is_revoked && session.find(&path).await? == Some(target);
        let problem = match (volume.replicas > 1, is_signed) {
            (true, true) | (false, false) => continue,
            (true, false) if is_revoked => "is revoked".to_owned(),
            (true, false) => "is not signed".to_owned(),
            (false, true) => format!("is signed as {}, but it has one copy", target.digest),
        };
        problems.push((volume.name, format!("the volume's replication {problem}")));
    }
    Ok(problems)
}

#[cfg(test)]
mod tests {
    use bulkhead_trust::testing::TestRepository;

    use super::*;

    #[test]
    fn revoking_the_index_of_a_publisher_also_revokes_its_platforms() {
        let with_digest = |content: &[u8]| Image {
            manifest_digest: Digest::of(content).as_bytes().to_vec(),
            ..Image::default()
        };
        let index = |content: &[u8], platform: &[u8]| Image {
            manifests: vec![with_digest(platform)],
            signatures: vec![Default::default()],
            ..with_digest(content)
        };
        let images = [index(b"revoked", b"amd64"), index(b"other", b"arm64")];
        assert_eq!(
            platform_digests(&images, Digest::of(b"revoked")),
            BTreeSet::from([Digest::of(b"amd64")])
        );
    }

    #[test]
    fn revocation_finds_global_services_and_the_old_tasks_of_an_unfinished_update() {
        let version = |number: u64, image: &[u8]| bulkhead_proto::wire::ServiceVersion {
            number,
            spec: Some(ServiceSpec {
                image_digest: Digest::of(image).as_bytes().to_vec(),
                global: true,
                ..ServiceSpec::default()
            }),
            ..Default::default()
        };
        let service = Service {
            id: vec![1; 16],
            versions: vec![version(1, b"old"), version(2, b"new")],
            ..Service::default()
        };
        let old_task = Task {
            service_id: service.id.clone(),
            spec_version: 1,
            ..Task::default()
        };
        let runs = |image: &[u8], tasks: &[Task]| {
            revoked_spec(&service, tasks, &BTreeSet::from([Digest::of(image)])).is_some()
        };
        assert!(runs(b"new", &[]) && !runs(b"old", &[]) && runs(b"old", &[old_task]));
    }

    #[test]
    fn cli_refuses_to_sign_if_the_manager_returns_a_different_image_digest() {
        let (named, other) = (Digest::of(b"named"), Digest::of(b"other"));
        let origin = |digest: Digest| {
            let image = Image {
                manifest_digest: digest.as_bytes().to_vec(),
                ..Image::default()
            };
            digest_origin(&format!("web:1@{named}"), &image).map_err(|error| error.code())
        };
        assert_eq!(
            origin(named),
            Ok(DigestOrigin::Verified("from your command line"))
        );
        assert_eq!(origin(other), Err(Code::UnexpectedResponse));
    }

    #[test]
    fn cli_refuses_to_sign_or_revoke_if_the_manager_returns_an_image_with_another_name() {
        let name = format!("debug@{}", Digest::of(b"debug"));
        let check = |stack: &str, stored: &str| {
            let image = Image {
                stack: stack.into(),
                name: stored.into(),
                ..Image::default()
            };
            check_image_name("", &name, &image)
                .map(drop)
                .map_err(|error| error.code())
        };
        assert_eq!(check("", &name), Ok(()));
        assert_eq!(check("", "web:1"), Err(Code::UnexpectedResponse));
        assert_eq!(check("shop", &name), Err(Code::UnexpectedResponse));
    }

    #[test]
    fn revocation_by_name_accepts_only_the_digest_that_is_signed_under_that_name() {
        let (new, old) = (Target::of(b"new"), Target::of(b"old"));
        let mut signed = TestRepository::new();
        let published = signed.change(&[0], |editor| {
            editor.add_target(role::CLUSTER, "images/a/web/1", new)?;
            editor.add_target(role::CLUSTER, "images/a/web/@old", old)
        });
        published.expect("published");
        let (mut repository, files) = (signed.client(), signed.files);

        for (paths, target, expected) in [
            (["images/a/web/1", "images/a/web/@new"], new, true),
            (["images/a/web/1", "images/a/web/@old"], old, false), // the tag has moved
            (["images/a/web/2", "images/a/web/@old"], old, true),
            (["images/a/db/1", "images/a/db/@old"], old, false),
        ] {
            let paths = paths.map(str::to_owned);
            let is_signed = is_signed_at(&mut repository, &files, &paths, target.digest);
            assert_eq!(is_signed, Ok(expected), "{paths:?}");
        }
    }

    #[test]
    fn revocation_by_name_does_not_accept_a_definition_of_another_stack_or_service() {
        for (stack, name, is_accepted) in [
            ("shop", "shop_web", true),
            ("", "shop_web", true),
            ("blog", "shop_web", false),
            ("shop", "shop_db", false),
        ] {
            let spec = ServiceSpec {
                stack: stack.into(),
                name: name.into(),
                image_digest: vec![1; 32],
                ..ServiceSpec::default()
            };
            let definition = ServiceDefinition::new(&spec, Default::default(), [0; 16]);
            let found = definition_path("shop_web", definition.as_bytes());
            assert_eq!(found.is_some(), is_accepted, "{stack} {name}");
        }
    }
}
