//! `user`: manages the people and automated clients that may use the cluster, and their roles.

pub(crate) mod auth;
mod lockout;
mod remove;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bulkhead_client::connection::Control;
use bulkhead_client::trust::pin_token;
use bulkhead_client::trust::remote::{TokenKind, newest_trust_pin};
use bulkhead_identity::enrollment::join_token::JoinTrustPin;
use bulkhead_proto::limits;
use bulkhead_proto::selector::SHORT_ID_CHARS;
use bulkhead_proto::wire::{
    CreateLoginTokenRequest, CreateUserRequest, ListItem, LoginToken, LoginTokenResponse, RoleBinding,
    UpdateUserRequest, User, UserCredential, UserRole,
};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{ArgGroup, Args, Subcommand};
use serde::Serialize;
use zeroize::Zeroizing;

use crate::app::{CliInvocation, ObjectName};
use crate::args::parsers::{self, duration_in};
use crate::args::quantity::in_millis;
use crate::error::{CliError, Code, Exit};
use crate::output::{FilterArgs, text};
use crate::resource::{self, CommonFields, PrintableObject, SelectorArgs};

/// The allowed range of the time until a user expires.
const EXPIRY_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(3_650 * 86_400);
/// The allowed range of the lifetime of a login token.
const TOKEN_TTL_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=limits::LOGIN_TOKEN_VALIDITY_MAX;

/// Subcommands of `user`.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Roles:\n  viewer    list and inspect objects\n  logs      viewer, and read the output of tasks\n  \
     exec      viewer, and run commands in tasks\n  deployer  logs and exec, and create, change and remove objects\n  \
     admin     everything\n  metrics   read metrics\n  auditor   read the audit log\n  backup    create backups\n  \
     provisioner  create and destroy the machines of node groups\n\
     The first four roles can be limited to stacks."
)]
pub(crate) enum UserCommand {
    /// Create a user, and print its one-time login token
    Create(CreateUserArgs),
    /// List users
    #[command(visible_alias = "list")]
    Ls(FilterArgs),
    /// Show the roles, credentials and unused login tokens of users
    Inspect(SelectorArgs<User>),
    /// Change the roles, the expiry or the audit quota of a user, or revoke one of its credentials or login tokens
    Update(UpdateUserArgs),
    /// Remove users, and list the users, credentials and tokens that they created
    #[command(visible_alias = "remove")]
    Rm(remove::RemoveUserArgs),
    /// Print a new one-time login token for a user, for another machine or after a lost key
    Token {
        /// Name or ID; the first 12 characters of an ID are enough
        #[arg(value_name = "USER")]
        user: String,
        /// Lifetime of the token [default: 1h]
        #[arg(long, value_name = "DURATION", value_parser = duration_in(TOKEN_TTL_RANGE))]
        ttl: Option<Duration>,
    },
    /// Check whether you have a permission. The exit code is 0 if you do, and 8 if you do not
    #[command(name = "can-i")]
    CanI(auth::CanIArgs),
}

/// Flags of `user create`.
#[derive(Debug, Args)]
pub(crate) struct CreateUserArgs {
    /// Name of the user
    name: String,
    /// Role of the user; may be repeated
    #[arg(long, required = true, value_parser = role())]
    role: Vec<UserRole>,
    /// Limit the roles to this stack; may be repeated [default: the whole cluster]
    #[arg(long, value_name = "STACK", value_parser = parsers::name)]
    stack: Vec<String>,
    /// Time until the user expires, like 90d [default: when you expire, which may be never]
    #[arg(long, value_name = "DURATION", value_parser = duration_in(EXPIRY_RANGE))]
    expires: Option<Duration>,
    /// Lifetime of the login token [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = duration_in(TOKEN_TTL_RANGE))]
    token_ttl: Option<Duration>,
}

/// Flags of `user update`.
#[derive(Debug, Args)]
#[command(
    group(ArgGroup::new("change").required(true).multiple(true)),
    group(ArgGroup::new("roles").multiple(true))
)]
pub(crate) struct UpdateUserArgs {
    /// Name or ID; the first 12 characters of an ID are enough
    #[arg(value_name = "USER")]
    user: String,
    /// Add a role; may be repeated
    #[arg(long, value_name = "ROLE", groups = ["change", "roles"], value_parser = role())]
    role_add: Vec<UserRole>,
    /// Remove a role; may be repeated
    #[arg(long, value_name = "ROLE", groups = ["change", "roles"], value_parser = role())]
    role_rm: Vec<UserRole>,
    /// Add or remove the roles for this stack; may be repeated [default: the whole cluster]
    #[arg(long, value_name = "STACK", requires = "roles", value_parser = parsers::name)]
    stack: Vec<String>,
    /// Time from now until the user expires, like 90d, or 'never'
    #[arg(long, value_name = "DURATION", group = "change", value_parser = ttl_ms_or_never)]
    expires: Option<u64>,
    /// Revoke the credential or unused login token with this ID, which 'user inspect' shows; may be repeated
    #[arg(long, value_name = "KEY_ID", group = "change")]
    credential_rm: Vec<String>,
    /// Number of audit records that the user may cause in 24 hours, 'default' or 'unlimited'
    #[arg(long, value_name = "RECORDS", group = "change", value_parser = audit_quota)]
    audit_quota: Option<u32>,
}

fn role() -> impl TypedValueParser<Value = UserRole> {
    PossibleValuesParser::new(UserRole::ALL.map(UserRole::name))
        .try_map(|name| UserRole::from_name(&name).ok_or("unknown role"))
}

/// Parses the time until a user expires. The API represents `never` as 0.
fn ttl_ms_or_never(text: &str) -> Result<u64, String> {
    match text {
        "never" => Ok(0),
        text => duration_in(EXPIRY_RANGE)(text).map(in_millis),
    }
}

/// Parses an audit quota. The API represents `default` as 0.
fn audit_quota(text: &str) -> Result<u32, String> {
    match (text, text.parse::<u32>()) {
        ("default", _) => Ok(0),
        ("unlimited", _) => Ok(u32::MAX),
        (_, Ok(records)) if (1..limits::MAX_AUDIT_RECORDS).contains(&(records as usize)) => Ok(records),
        _ => Err(format!(
            "expected a positive number below {}, 'default' or 'unlimited'",
            limits::MAX_AUDIT_RECORDS
        )),
    }
}

pub(crate) async fn run(command: UserCommand, app: &mut CliInvocation<'_>) -> Result<Exit, CliError> {
    match command {
        UserCommand::Create(args) => {
            let subject = format!("user {}", args.name);
            let request = CreateUserRequest {
                request_id: text::new_id().to_vec(),
                user_id: text::new_id().to_vec(),
                name: args.name,
                bindings: bindings(&args.role, &args.stack),
                ttl_ms: args.expires.map_or(0, in_millis),
                token_ttl_ms: args.token_ttl.map_or(0, in_millis),
            };
            let mut client = app.client()?;
            let pin = Box::pin(newest_trust_pin(&client, TokenKind::Login)).await?;
            let response = client
                .connection
                .change(&subject, request, Control::create_user)
                .await?;
            show_token(app, response, pin)
        }
        UserCommand::Token { user, ttl } => {
            let subject = format!("user {user}");
            let request = CreateLoginTokenRequest {
                request_id: text::new_id().to_vec(),
                selector: user,
                ttl_ms: ttl.map_or(0, in_millis),
            };
            let mut client = app.client()?;
            let pin = Box::pin(newest_trust_pin(&client, TokenKind::Login)).await?;
            let response = client
                .connection
                .change(&subject, request, Control::create_login_token)
                .await?;
            show_token(app, response, pin)
        }
        UserCommand::Ls(filters) => resource::ls::<User>(app, &filters).await,
        UserCommand::Inspect(args) => resource::inspect::<User>(app, &args.selectors).await,
        UserCommand::Update(args) => update(app, args).await,
        UserCommand::Rm(args) => remove::run(app, args).await,
        UserCommand::CanI(args) => return auth::can_i(args, app).await,
    }?;
    Ok(Exit::Done)
}

/// Returns a binding of each role to each stack, or to the whole cluster if there are no stacks.
fn bindings(roles: &[UserRole], stacks: &[String]) -> Vec<RoleBinding> {
    let cluster = [String::new()];
    let stacks = if stacks.is_empty() { &cluster[..] } else { stacks };
    let of_role = |&role| stacks.iter().map(move |stack| RoleBinding::new(role, stack));
    roles.iter().flat_map(of_role).collect()
}

/// The result of `user create` and `user token`: a user, and its login token.
#[derive(Serialize)]
struct IssuedLoginToken<'a> {
    id: String,
    name: &'a str,
    expires_at: Option<String>,
    token: &'a str,
    token_expires_at: Option<String>,
}

/// Prints a login token with the `pin` of the trust metadata that this machine has verified.
fn show_token(
    app: &mut CliInvocation<'_>,
    response: LoginTokenResponse,
    pin: Option<JoinTrustPin>,
) -> Result<(), CliError> {
    let token = pin_token(&Zeroizing::new(response.login_token), pin)?;
    let user = response.user.unwrap_or_default();
    let result = IssuedLoginToken {
        id: text::id(&user.id),
        name: &user.name,
        expires_at: text::time(user.expires_at),
        token: &token,
        token_expires_at: text::time(response.expires_at),
    };
    app.show(|| format!("{}\n", token.as_str()), || result)?;
    if !app.global.quiet {
        app.info(&format!(
            "this token lets {} log in once, until {}; it is shown only once\nrun this on the user's machine:\n  \
             bulkhead login TOKEN",
            user.name,
            text::date(response.expires_at)
        ));
    }
    Ok(())
}

async fn update(app: &mut CliInvocation<'_>, args: UpdateUserArgs) -> Result<(), CliError> {
    let mut connection = app.connect()?;
    let user: User = connection.get(&args.user).await?;
    let credential_rm = args.credential_rm.iter().map(|prefix| find_key_id(&user, prefix));
    let request = UpdateUserRequest {
        request_id: text::new_id().to_vec(),
        selector: text::id(&user.id),
        binding_add: bindings(&args.role_add, &args.stack),
        binding_rm: bindings(&args.role_rm, &args.stack),
        ttl_ms: args.expires,
        credential_rm: credential_rm.collect::<Result<_, _>>()?,
        audit_quota: args.audit_quota,
    };
    let subject = format!("user {}", user.name);
    let users: Vec<User> = connection.all().await?;
    let mut revoked = request.credential_rm.clone();
    if args.role_rm.contains(&UserRole::Admin) && !args.role_add.contains(&UserRole::Admin) {
        revoked.push(user.id.clone());
    }
    connection.change(&subject, request, Control::update_user).await?;
    if let Some(audit_quota) = args.audit_quota {
        // A manager of release 0.1 does not know the field, and reports success.
        let updated: User = connection.get(&text::id(&user.id)).await?;
        if updated.audit_quota != audit_quota {
            let reason = "the manager has not stored the audit quota";
            let help =
                "upgrade every node, and raise the feature version; `bulkhead status` shows the command";
            return Err(CliError::new(Code::Unsupported, "--audit-quota", reason, help));
        }
    }
    lockout::warn(app, &users, |id| revoked.iter().any(|revoked| revoked == id));
    app.show_name(&ObjectName::of(&user))
}

/// Returns the only ID of a credential or login token of the user that starts with `prefix`.
fn find_key_id(user: &User, prefix: &str) -> Result<Vec<u8>, CliError> {
    let key_ids = user.credentials.iter().map(|credential| &credential.key_id);
    let key_ids = key_ids.chain(user.login_tokens.iter().map(|token| &token.id));
    let is_match =
        |key_id: &&Vec<u8>| prefix.len() >= SHORT_ID_CHARS && text::hex(key_id).starts_with(prefix);
    if let [key_id] = Vec::from_iter(key_ids.filter(is_match))[..] {
        return Ok(key_id.clone());
    }
    let reason = format!(
        "'{prefix}' does not identify a credential or login token of user {}",
        user.name
    );
    let help = format!(
        "specify at least {SHORT_ID_CHARS} characters of an ID from 'bulkhead user inspect {}'",
        user.name
    );
    Err(CliError::new(Code::NotFound, "--credential-rm", reason, help))
}

/// A user in the JSON output.
#[derive(Serialize)]
pub(crate) struct UserJson {
    #[serde(flatten)]
    common: CommonFields,
    /// Always empty, because users have no labels.
    labels: BTreeMap<String, String>,
    roles: Vec<RoleBindingJson>,
    expires_at: Option<String>,
    /// The ID of the direct issuer.
    issued_by: Option<String>,
    credentials: Vec<CredentialJson>,
    login_tokens: Vec<LoginTokenJson>,
    /// Present only if an admin has changed it.
    #[serde(skip_serializing_if = "Option::is_none")]
    audit_quota: Option<u32>,
}

#[derive(Serialize)]
struct RoleBindingJson {
    role: &'static str,
    /// Null if the role applies to the whole cluster.
    stack: Option<String>,
}

#[derive(Serialize)]
struct CredentialJson {
    key_id: String,
    created_at: Option<String>,
    issued_by: Option<String>,
}

#[derive(Serialize)]
struct LoginTokenJson {
    id: String,
    expires_at: Option<String>,
    issued_by: Option<String>,
}

impl PrintableObject for User {
    type Json = UserJson;

    const HEADERS: &'static [&'static str] = &["ID", "NAME", "ROLES", "CREDENTIALS", "EXPIRES"];
    const KEYS: &'static [&'static str] = &["id", "name"];

    fn cells(&self, _: &ListItem, app: &CliInvocation<'_>) -> Vec<String> {
        let roles = Vec::from_iter(self.bindings.iter().map(RoleBinding::to_string));
        vec![
            app.id_cell(&text::id(&self.id)),
            self.name.clone(),
            text::or_dash(&roles.join(", ")),
            self.credentials.len().to_string(),
            match self.expires_at {
                0 => "never".into(),
                at if at <= text::now_ms() => format!("expired {}", text::from_now(at)),
                at => text::from_now(at),
            },
        ]
    }

    fn json(&self, _: &ListItem) -> UserJson {
        let issuer = |chain: &[Vec<u8>]| chain.first().map(|id| text::id(id));
        let role = |binding: &RoleBinding| RoleBindingJson {
            role: binding.role().name(),
            stack: (!binding.stack.is_empty()).then(|| binding.stack.clone()),
        };
        let credential = |credential: &UserCredential| CredentialJson {
            key_id: text::hex(&credential.key_id),
            created_at: text::time(credential.created_at),
            issued_by: issuer(&credential.issued_by),
        };
        let token = |token: &LoginToken| LoginTokenJson {
            id: text::hex(&token.id),
            expires_at: text::time(token.expires_at),
            issued_by: issuer(&token.issued_by),
        };
        UserJson {
            common: CommonFields::of(self, &self.name),
            labels: BTreeMap::new(),
            roles: self.bindings.iter().map(role).collect(),
            expires_at: text::time(self.expires_at),
            issued_by: issuer(&self.issued_by),
            credentials: self.credentials.iter().map(credential).collect(),
            login_tokens: self.login_tokens.iter().map(token).collect(),
            audit_quota: (self.audit_quota > 0).then_some(self.audit_quota),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn role_flags_apply_to_each_named_stack_or_to_the_whole_cluster() {
        let names = |stacks: &[String]| {
            let all = bindings(&[UserRole::Viewer, UserRole::Logs], stacks);
            Vec::from_iter(all.iter().map(RoleBinding::to_string)).join(", ")
        };
        assert_eq!(names(&[]), "viewer of the cluster, logs of the cluster");
        assert_eq!(
            names(&["a".into(), "b".into()]),
            "viewer of a, viewer of b, logs of a, logs of b"
        );
    }

    #[test]
    fn user_expiry_of_zero_is_rejected_instead_of_meaning_never() {
        assert_eq!(ttl_ms_or_never("never"), Ok(0));
        assert_eq!(ttl_ms_or_never("90d"), Ok(90 * 86_400_000));
        assert!(ttl_ms_or_never("0").is_err());
    }
}
