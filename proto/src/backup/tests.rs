use super::*;
use crate::spec::validate::validate_spec;

const SETTINGS: BackupSettings<'static> = BackupSettings {
    stack: "shop",
    volume: "shop_db",
    repository: "s3:https://s3.example.com/backups/db",
    secret: "shop_backup",
    schedule: "0 * * * *",
    keep_ms: 24 * HOUR_MS,
    prune_secret: "shop_prune",
};

#[test]
fn jobs_of_any_volume_are_valid_and_have_distinct_names() {
    let long = format!("shop_{}", "v".repeat(58));
    let volumes = ["shop_db", "shop_DB.1", "db", "other_db", long.as_str()].map(|volume| ("shop", volume));
    let mut names = std::collections::BTreeSet::new();
    for (stack, volume) in volumes
        .into_iter()
        .chain([("", ""), ("", "cluster"), ("", "shop_db")])
    {
        for spec in job_specs(&BackupSettings {
            stack,
            volume,
            ..SETTINGS
        })
        .expect("valid")
        {
            assert_eq!(validate_spec(&spec), Ok(()), "{volume}");
            assert_eq!(stack_name::prefix(&spec.name).unwrap_or_default(), stack);
            assert!(names.insert(spec.name), "{volume}");
        }
    }
    assert_eq!(names.len(), 16);
}

#[test]
fn job_with_any_further_access_is_rejected() {
    let edits: [fn(&mut ServiceSpec); 9] = [
        |spec| spec.command = vec!["sh".into()],
        |spec| spec.environment = vec!["RESTIC_PASSWORD_COMMAND=sh".into()],
        |spec| spec.egress[0].host = "*".into(),
        |spec| spec.volumes[0].read_only = false,
        |spec| spec.volumes[0].source = "shop_other".into(),
        |spec| spec.secrets.push(SecretReference::default()),
        |spec| spec.allow_exec = true,
        |spec| spec.host_network = true,
        |spec| spec.backup.get_or_insert_default().set_kind(BackupKind::Cluster),
    ];
    for (number, edit) in edits.into_iter().enumerate() {
        let mut spec = job_specs(&SETTINGS).expect("valid").remove(0);
        edit(&mut spec);
        assert!(check_spec(&spec).is_err(), "edit {number}");
    }
    assert_eq!(
        job_specs(&BackupSettings {
            volume: "",
            ..SETTINGS
        }),
        Err(invalid("stack"))
    );
    assert_eq!(
        job_specs(&BackupSettings {
            keep_ms: 0,
            ..SETTINGS
        }),
        Err(BackupSpecError::Keep)
    );
}

#[test]
fn repository_determines_the_egress_destination() {
    for (address, expected) in [
        ("s3:S3.example.com/b/", Some("s3.example.com:443")),
        ("s3:s3.amazonaws.com/b", Some("*.amazonaws.com:443")),
        ("rest:http://192.0.2.1:8000", Some("192.0.2.1:8000")),
        ("rest:https://user:password@example.com/", None),
        ("rest:http://127.0.0.1/", None),
        ("s3:https://example.com", None),
        ("s3:https://*/b", None),
        ("s3:https://example.com/a/../b", None),
        ("rclone:remote:b", None),
    ] {
        let destination = address.parse::<Repository>().and_then(|parsed| parsed.egress());
        assert_eq!(
            destination.ok().map(|it| it.to_string()).as_deref(),
            expected,
            "{address}"
        );
    }
}

#[test]
fn credentials_are_read_as_a_shell_would_or_rejected() {
    let pem = "-----BEGIN CERTIFICATE-----\nAA==\n-----END CERTIFICATE-----\n";
    let text = format!(
        "# db\nexport RESTIC_PASSWORD='a $b'\n{pem}RESTIC_REST_USERNAME=\"u\"\nRESTIC_REST_PASSWORD=/\n"
    );
    let credentials = Credentials::parse(text.as_bytes()).expect("valid");
    assert_eq!(credentials.ca_pem(), Some(pem));
    let environment = credentials.environment(&"rest:https://example.com/db".parse().expect("valid"));
    let values = Vec::from_iter(environment.iter().map(|(_, value)| value.as_str()));
    assert_eq!(values, ["a $b", "/", "u", "rest:https://%75:%2F@example.com/db"]);
    for (text, error) in [
        ("RESTIC_PASSWORD=a$b", CredentialsError::Value(1)),
        ("RESTIC_PASSWORD=", CredentialsError::Value(1)),
        (
            "RESTIC_PASSWORD=a\nRESTIC_PASSWORD=b",
            CredentialsError::Duplicate(2),
        ),
        ("RESTIC_PASSWORD_COMMAND=sh", CredentialsError::Name(1)),
        ("AWS_ACCESS_KEY_ID=a", CredentialsError::NoPassword),
        ("-----BEGIN CERTIFICATE-----", CredentialsError::Certificate),
    ] {
        assert_eq!(Credentials::parse(text.as_bytes()).err(), Some(error), "{text}");
    }
}
