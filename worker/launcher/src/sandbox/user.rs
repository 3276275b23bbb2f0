//! Resolves the user that a task runs as.
//!
//! A string of digits is always an id, never a name, so a user called `1000` in an image's `passwd` cannot
//! affect id 1000 (CVE-2016-3697). Ids above the task's range are rejected before they could be truncated to
//! 32 or 16 bits (CVE-2024-40635).

use crate::id_range::MAX_ID;
use crate::syntax::is_name;
use bulkhead_launcher_protocol::message::LauncherError;

/// Maximum number of supplementary groups of a user. Images have only a few.
const MAX_GROUPS: usize = 64;
/// Maximum number of bytes read from an image's `passwd` and `group`.
pub(crate) const MAX_ACCOUNTS_BYTES: u64 = 1 << 20;

/// The `user[:group]` setting of a task, before names are resolved to ids.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UserSpec {
    user: AccountIdOrName,
    group: Option<AccountIdOrName>,
    added_groups: Vec<AccountIdOrName>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum AccountIdOrName {
    Id(u32),
    Name(String),
}

/// The resolved user and groups of a task inside its sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ResolvedUser {
    /// The user's id.
    pub(crate) uid: u32,
    /// The group's id.
    pub(crate) gid: u32,
    /// The supplementary groups.
    pub(crate) groups: Vec<u32>,
    /// The home directory, or `/` if the image does not define one.
    pub(crate) home: String,
}

impl UserSpec {
    /// Parses `""`, `user` or `user:group`.
    pub(crate) fn parse(text: &str) -> Result<UserSpec, LauncherError> {
        let (user, group) = match text.split_once(':') {
            None if text.is_empty() => (AccountIdOrName::Id(0), None),
            None => (AccountIdOrName::parse(text)?, None),
            Some((user, group)) => (
                AccountIdOrName::parse(user)?,
                Some(AccountIdOrName::parse(group)?),
            ),
        };
        Ok(UserSpec {
            user,
            group,
            added_groups: Vec::new(),
        })
    }

    /// Adds supplementary groups, each an id or a name.
    pub(crate) fn with_groups(self, groups: &[String]) -> Result<UserSpec, LauncherError> {
        if groups.len() > MAX_GROUPS {
            return Err(LauncherError::invalid(format!(
                "too many groups (the limit is {MAX_GROUPS})"
            )));
        }
        let groups = groups.iter().map(|group| AccountIdOrName::parse(group));
        Ok(UserSpec {
            added_groups: groups.collect::<Result<_, _>>()?,
            ..self
        })
    }

    /// Resolves the user with the contents of the image's `passwd` and `group`. As in Docker, a numeric id
    /// need not be listed, and the image's supplementary groups apply only if no group is specified.
    pub(crate) fn resolve(&self, passwd: &str, group: &str) -> Result<ResolvedUser, LauncherError> {
        let unknown =
            |kind: &str, name: &str| LauncherError::invalid(format!("the image has no {kind} {name:?}"));
        let (uid, line) = match &self.user {
            AccountIdOrName::Id(uid) => (*uid, find_entry(passwd, 2, |field| id(field) == Some(*uid))),
            AccountIdOrName::Name(name) => {
                let line =
                    find_entry(passwd, 0, |field| field == name).ok_or_else(|| unknown("user", name))?;
                let uid = line.get(2).and_then(|field| id(field));
                let usable = uid.filter(|_| line.get(3).is_some_and(|field| id(field).is_some()));
                (usable.ok_or_else(|| unknown("usable user", name))?, Some(line))
            }
        };
        let field = |at: usize| line.as_ref().and_then(|line| line.get(at).copied());
        let group_id = |wanted: &AccountIdOrName| match wanted {
            AccountIdOrName::Id(id) => Ok(*id),
            AccountIdOrName::Name(name) => {
                let line =
                    find_entry(group, 0, |field| field == name).ok_or_else(|| unknown("group", name))?;
                let gid = line.get(2).and_then(|field| id(field));
                gid.ok_or_else(|| unknown("usable group", name))
            }
        };
        let gid = match &self.group {
            None => field(3).and_then(id).unwrap_or(0),
            Some(wanted) => group_id(wanted)?,
        };
        let name = field(0).filter(|_| self.group.is_none());
        let mut groups = name.map_or_else(Vec::new, |name| groups_of(group, name));
        for added in &self.added_groups {
            groups.push(group_id(added)?);
        }
        let home = field(5).filter(|home| home.starts_with('/') && !home.contains('\0'));
        Ok(ResolvedUser {
            uid,
            gid,
            groups,
            home: home.unwrap_or("/").to_owned(),
        })
    }
}

impl AccountIdOrName {
    fn parse(text: &str) -> Result<AccountIdOrName, LauncherError> {
        let numeric = text.starts_with(|c: char| c.is_ascii_digit() || c == '-' || c == '+');
        let problem = match id(text) {
            Some(id) => return Ok(AccountIdOrName::Id(id)),
            None if numeric => format!("user or group {text:?} is not an id from 0 to {MAX_ID}"),
            None if is_name(text, 32) => return Ok(AccountIdOrName::Name(text.to_owned())),
            None => format!("{text:?} is not a valid user or group name"),
        };
        Err(LauncherError::invalid(problem))
    }
}

/// Parses a plain decimal id of at most [`MAX_ID`].
fn id(text: &str) -> Option<u32> {
    let plain = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    text.parse().ok().filter(|id| plain && *id <= MAX_ID)
}

/// Returns the fields of the first line of a `passwd` or `group` file whose field at index `at` satisfies the
/// predicate `is`.
pub(crate) fn find_entry(accounts: &str, at: usize, is: impl Fn(&str) -> bool) -> Option<Vec<&str>> {
    let mut lines = accounts.lines().map(|line| line.split(':').collect::<Vec<_>>());
    lines.find(|fields| fields.get(at).is_some_and(|field| is(field)))
}

/// Returns the ids of the groups that list `user` as a member.
fn groups_of(groups: &str, user: &str) -> Vec<u32> {
    let lists = |line: &&str| {
        let members = line.split(':').nth(3).unwrap_or_default();
        members.split(',').any(|member| member == user)
    };
    let of = groups.lines().filter(lists);
    of.filter_map(|line| id(line.split(':').nth(2)?))
        .take(MAX_GROUPS)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str =
        "root:x:0:0:root:/root:/bin/sh\nweb:x:33:34::/srv/web:/\n1000:x:0:0::/:/\nbig:x:4294967296:0::/:/\n";
    const GROUP: &str = "root:x:0:\nstaff:x:50:web\n";

    #[test]
    fn container_user_setting_resolves_to_uid_and_gid_or_is_rejected() {
        let check = |text: &str, expected: Option<(u32, u32)>| {
            let found = UserSpec::parse(text).and_then(|user| user.resolve(PASSWD, GROUP));
            assert_eq!(
                found.ok().map(|resolved| (resolved.uid, resolved.gid)),
                expected,
                "{text:?}"
            );
        };
        check("", Some((0, 0)));
        check("1000", Some((1000, 0)));
        check("1000:1001", Some((1000, 1001)));
        check("65534", Some((65_534, 0)));
        check("web", Some((33, 34)));
        check("33", Some((33, 34)));
        check("web:staff", Some((33, 50)));
        check("7:staff", Some((7, 50)));
        for bad in [
            "65535",
            "4294967296",
            "2147483648",
            "-1",
            "+1",
            "0 ",
            " 0",
            "0x0",
            "1000:",
            ":0",
            "1:-1",
            "nobody",
            "big",
            "web:nogroup",
            "a/b",
            "a b",
            "1a",
        ] {
            check(bad, None);
        }
    }

    #[test]
    fn added_groups_resolve_by_name_or_id_or_are_rejected() {
        let resolve = |groups: &[&str]| {
            let groups: Vec<String> = groups.iter().map(|group| (*group).to_owned()).collect();
            let user = UserSpec::parse("1000:1000").and_then(|user| user.with_groups(&groups));
            user.and_then(|user| user.resolve(PASSWD, GROUP))
                .ok()
                .map(|user| user.groups)
        };
        assert_eq!(resolve(&["staff", "44"]), Some(vec![50, 44]));
        assert_eq!((resolve(&["nogroup"]), resolve(&["65535"])), (None, None));
    }

    #[test]
    fn resolved_user_has_home_and_supplementary_groups() {
        let check = |text: &str, home: &str, groups: &[u32]| {
            let user = UserSpec::parse(text).expect("a user");
            let found = user.resolve(PASSWD, GROUP).expect("known");
            assert_eq!((found.home.as_str(), &*found.groups), (home, groups), "{text:?}");
        };
        check("", "/root", &[]);
        check("web", "/srv/web", &[50]);
        check("33", "/srv/web", &[50]);
        check("web:staff", "/srv/web", &[]);
        check("12345", "/", &[]);
    }
}
