//! The key `x-backup` of a volume, and the jobs that it stands for.

use bulkhead_proto::backup::{BackupSettings, BackupSpecError, HOUR_MS, Repository, job_specs};
use bulkhead_proto::cron::CronSchedule;
use bulkhead_proto::wire::{Resources, ServiceSpec};

use crate::finding::StackFileFindingKind;
use crate::model::{BackupDefinition, ComposeApplication, ResourceDefinition};
use crate::schema::field::ComposeSchemaField::{Cpus, Size, Text, Time};
use crate::schema::key::SchemaKey;
use crate::schema::reader::StackFileReader;
use crate::spec::{StackServiceSpecs, cluster_name};
use crate::syntax::yaml::YamlNode;
use crate::value::quantity::nonzero;

pub(crate) const BACKUP: &[SchemaKey<BackupDefinition>] = &[
    SchemaKey::<BackupDefinition>::field("repository", Text(|object| &mut object.repository))
        .note("required: a restic repository, as s3:URL or rest:URL"),
    SchemaKey::<BackupDefinition>::field("secret", Text(|object| &mut object.secret))
        .note("required: the secret with RESTIC_PASSWORD and the credentials for the server"),
    SchemaKey::<BackupDefinition>::field("schedule", Text(|object| &mut object.schedule))
        .note("required: a cron schedule, like 0 3 * * * Europe/Berlin"),
    SchemaKey::<BackupDefinition>::field("keep", Time(|object| &mut object.keep_ms))
        .note(
            "snapshots that are this much older than the newest are deleted, like 30d; by default, none are",
        )
        .export(|object| {
            nonzero(object.keep_ms)
                .map(|ms| format!("{}h", ms / HOUR_MS))
                .into()
        }),
    SchemaKey::<BackupDefinition>::field("prune_secret", Text(|object| &mut object.prune_secret))
        .note("a separate secret for deleting snapshots, which the volume's node does not get"),
    SchemaKey::<BackupDefinition>::field("mem_limit", Size(|object| &mut object.memory_bytes))
        .note("the memory limit of each job"),
    SchemaKey::<BackupDefinition>::field("cpus", Cpus(|object| &mut object.cpu_millis))
        .note("the CPU limit of each job"),
];

/// Reads a volume's `x-backup`. An invalid one is reported, and not stored.
pub(crate) fn read(reader: &mut StackFileReader<'_>, node: &YamlNode, to: &mut ResourceDefinition) {
    let backup = reader.item(node, BACKUP, BackupDefinition::default());
    let location = |key: &str| &node.get(key).unwrap_or(node).location;
    if let Some((key, what, help)) = find_problem(&backup, node.get("keep").is_some()) {
        if !reader.findings.has(location(key)) {
            reader.bad_value(location(key), what, help);
        }
        return;
    }
    for (key, secret) in ["secret", "prune_secret"].into_iter().zip(backup.secrets()) {
        reader.refer(StackFileFindingKind::UndefinedSecret, secret, location(key));
    }
    to.backup = Some(backup);
}

/// Returns the first invalid key, with the problem and a hint.
fn find_problem(backup: &BackupDefinition, has_keep: bool) -> Option<(&'static str, String, &'static str)> {
    let required = [
        ("repository", &backup.repository),
        ("secret", &backup.secret),
        ("schedule", &backup.schedule),
    ];
    if let Some((key, _)) = required.into_iter().find(|(_, value)| value.is_empty()) {
        return Some((
            key,
            format!("x-backup has no {key}"),
            "set repository, secret and schedule",
        ));
    }
    if let Err(error) = backup
        .repository
        .parse::<Repository>()
        .and_then(|parsed| parsed.egress())
    {
        return Some(("repository", error.to_string(), error.hint()));
    }
    if CronSchedule::parse(&backup.schedule).is_err() {
        let what = format!("'{}' is not a cron schedule", backup.schedule);
        return Some((
            "schedule",
            what,
            "write five fields and an optional time zone, like \"0 3 * * *\"",
        ));
    }
    // In a spec, 0 stands for no pruning.
    let error = BackupSpecError::Keep;
    (has_keep && backup.keep_ms == 0).then(|| ("keep", error.to_string(), error.hint()))
}

/// Appends the jobs of all volumes to the specs of the stack's own services.
pub(crate) fn add_jobs(stack: &str, application: &ComposeApplication, all: &mut StackServiceSpecs) {
    for (key, volume) in &application.volumes {
        let Some(backup) = &volume.backup else { continue };
        let name = cluster_name(stack, key, &application.volumes);
        let jobs = check_volume(application, volume, &name, &all.services)
            .map_err(str::to_owned)
            .and_then(|()| build_jobs(stack, application, &name, backup, &all.services));
        match jobs {
            Ok(jobs) => all.services.extend(jobs),
            Err(error) => all.errors.push(format!("volume {key}: x-backup: {error}")),
        }
    }
}

/// Fails if a job would never find data in the volume `name`.
fn check_volume(
    application: &ComposeApplication,
    volume: &ResourceDefinition,
    name: &str,
    services: &[ServiceSpec],
) -> Result<(), &'static str> {
    if !matches!(volume.option("type"), "" | "none") || volume.is_bind_mount() {
        return Err("the cluster does not store this volume; remove its driver_opts, or x-backup");
    }
    let is_mounted = services
        .iter()
        .flat_map(|spec| &spec.volumes)
        .any(|mount| mount.source == name);
    // The service of a disabled profile may still be running.
    let skips_service = application
        .warned
        .iter()
        .any(|finding| finding.kind == StackFileFindingKind::Profile);
    if is_mounted || volume.external || skips_service {
        return Ok(());
    }
    Err("no service mounts this volume; correct its key, or declare an existing volume with external: true")
}

fn build_jobs(
    stack: &str,
    application: &ComposeApplication,
    volume: &str,
    backup: &BackupDefinition,
    others: &[ServiceSpec],
) -> Result<Vec<ServiceSpec>, String> {
    let mut secrets = backup
        .secrets()
        .map(|key| cluster_name(stack, key, &application.secrets));
    let (secret, prune_secret) = (
        secrets.next().unwrap_or_default(),
        secrets.next().unwrap_or_default(),
    );
    let settings = BackupSettings {
        stack,
        volume,
        repository: &backup.repository,
        secret: &secret,
        schedule: &backup.schedule,
        keep_ms: backup.keep_ms,
        prune_secret: &prune_secret,
    };
    let mut jobs = job_specs(&settings).map_err(|error| format!("{error}; {}", error.hint()))?;
    let limit = Resources {
        memory_bytes: backup.memory_bytes,
        cpu_millis: backup.cpu_millis,
        ..Resources::default()
    };
    for job in &mut jobs {
        if others.iter().any(|other| other.name == job.name) {
            return Err(format!(
                "its job is called {}, like another service; rename that service",
                job.name
            ));
        }
        if limit != Resources::default() {
            job.limit = Some(limit);
        }
    }
    Ok(jobs)
}

#[cfg(test)]
mod tests {
    use crate::loader::read_document;
    use crate::spec::build_specs;

    const FILE: &str = "{services: {db: {image: 'db:1', volumes: ['data:/data']}}, secrets: {key: {external: true}}, \
        volumes: {data: {x-backup: {repository: 'rest:https://a.test/db', secret: key, schedule: '0 * * * *', keep: 30d}}}}";

    #[test]
    fn volume_with_a_backup_gets_its_jobs_after_the_services() {
        let specs = build_specs("shop", &read_document(FILE));
        let names = Vec::from_iter(specs.services.iter().map(|spec| spec.name.as_str()));
        assert_eq!(names, ["shop_db", "shop_data-backup", "shop_data-prune"]);
    }

    #[test]
    fn backup_that_would_not_happen_as_written_is_an_error() {
        for (valid, invalid, expected) in [
            ("x-backup", "x-backups", "did you mean x-backup"),
            ("keep", "kep", "did you mean keep"),
            ("30d", "0", "whole hours"),
            ("30d", "6m", "whole hours"),
            ("keep: 30d", "prune_secret: key", "pruning needs"),
            ("secret: key, ", "", "has no secret"),
            ("secret: key", "secret: other", "there is no secret"),
            ("0 * * * *", "often", "not a cron schedule"),
            ("a.test", "me:sesame@a.test", "must not contain credentials"),
            ("'data:/data'", "", "no service mounts"),
            ("{db:", "{data-backup:", "like another service"),
            (
                "{x-backup",
                "{driver_opts: {type: tmpfs}, x-backup",
                "does not store",
            ),
            (
                "{x-backup",
                "{name: 'a-{{.Task.Slot}}', x-backup",
                "for each replica",
            ),
        ] {
            let application = read_document(&FILE.replace(valid, invalid));
            let errors = format!(
                "{:?} {:?}",
                application.errors,
                build_specs("shop", &application).errors
            );
            assert!(
                errors.contains(expected) && !errors.contains("sesame"),
                "{invalid}: {errors}"
            );
        }
    }
}
