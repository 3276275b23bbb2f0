//! An attack by a deployer on the pipeline that signs its stack.

use bulkhead_harness::{TestCluster, tool};

use super::fixture::AttackFixture;
use super::host::parse_error_code;
use super::{AttackOutcome, AttackResult};

/// Runs an attack in which a deployer without a signing key moves a tag, and waits for the pipeline to sign its image.
pub(super) async fn sign_moved_tag(fixture: &mut AttackFixture) -> AttackResult {
    let cluster = fixture.separate_cluster(0).await?;
    let directory = cluster.path().display();
    let holder = "BULKHEAD_PASSPHRASE=correct-horse-battery";
    run(&cluster, holder, "trust init -y").await?;
    let key = run(&cluster, holder, "trust signer add -y --stack shop --generate").await?;
    let token = run(&cluster, "", "user create ci --role deployer --stack shop").await?;
    let login = run(&cluster, "", &format!("login --export {token}")).await?;
    let machine = |name: &str, credential: &str| {
        format!("XDG_CONFIG_HOME={directory}/{name} BULKHEAD_CREDENTIAL={credential}")
    };
    // Unlike the login, the exported credential pins the trust root.
    let credential = run(&cluster, &machine("job", &login), "context export").await?;
    let pipeline = format!("{} BULKHEAD_SIGNING_KEY={key}", machine("job", &credential));

    let probe = cluster.binary("bulkhead-probe")?;
    let pack = |mode: &str| {
        format!(
            "image pack {} --stack shop -t web:1 --entrypoint {mode}",
            probe.display()
        )
    };
    let stack = "services: {web: {image: 'web:1', deploy: {replicas: 0}}}";
    std::fs::write(cluster.path().join("compose.yml"), stack)?;
    let deploy = format!("stack deploy --detach -c {directory}/compose.yml shop");
    run(&cluster, &pipeline, &pack("serve")).await?;
    run(&cluster, &pipeline, &deploy).await?;

    run(&cluster, &machine("thief", &credential), &pack("sleep")).await?;
    Ok(match run(&cluster, &pipeline, &deploy).await {
        Ok(_) => AttackOutcome::Succeeded("the pipeline signed the attacker's image".into()),
        Err(error) => AttackOutcome::Blocked(parse_error_code(&error.to_string())),
    })
}

/// Runs the CLI with more environment variables. Spaces separate the variables, and the arguments in `line`.
async fn run(cluster: &TestCluster, variables: &str, line: &str) -> anyhow::Result<String> {
    let mut command = cluster.cli_command()?;
    let binary = command.pop();
    command.extend(variables.split_whitespace().map(str::to_owned).chain(binary));
    let output = tool::output(&command, &Vec::from_iter(line.split(' '))).await?;
    Ok(output.trim().to_owned())
}
