//! The URLs of the dashboard.
//!
//! All URLs are relative. The document's `<base>` element adds the secret prefix under which the dashboard is served.

use std::collections::BTreeMap;
use std::fmt::{self, Display};

use maud::Render;

/// Maximum number of parameters in a query string or a form. Further parameters are ignored.
const MAX_PARAMETERS: usize = 16;

/// A page of the dashboard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Route {
    Overview,
    Topology,
    Nodes,
    /// A node, by name.
    Node(String),
    Stacks,
    /// A stack, by name.
    Stack(String),
    Services,
    /// A service, by name.
    Service(String),
    Tasks,
    /// A task, by the text form of its ID.
    Task(String),
    Traffic,
    Ingress,
    Security,
    /// What an attacker with root on the named node would get.
    Exposure(String),
    Machines,
    Events,
    /// The confirmation of an action. The target is the text form of an ID, so the action cannot affect a newer object
    /// with the same name.
    Confirm(ActionKind, String),
}

/// An action that changes the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ActionKind {
    /// Sets the replicas of a service to the parameter `replicas`.
    Scale,
    /// Replaces the tasks of a service.
    Restart,
    /// Returns a service to the version in the parameter `to`, or else to the previous one.
    RollBack,
    /// Drains a node.
    Drain,
    /// Resumes scheduling on a node.
    Activate,
    /// Approves a pending join. The target is its `node_id`.
    Approve,
    /// Rejects a pending join. The target is its `node_id`.
    Reject,
}

impl ActionKind {
    const ALL: [Self; 7] = [
        Self::Scale,
        Self::Restart,
        Self::RollBack,
        Self::Drain,
        Self::Activate,
        Self::Approve,
        Self::Reject,
    ];

    /// Returns the action with this name in a URL.
    pub(crate) fn from_slug(slug: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.slug() == slug)
    }

    /// Returns the action's name in a URL.
    pub(crate) fn slug(self) -> &'static str {
        match self {
            Self::Scale => "scale",
            Self::Restart => "restart",
            Self::RollBack => "rollback",
            Self::Drain => "drain",
            Self::Activate => "activate",
            Self::Approve => "approve",
            Self::Reject => "reject",
        }
    }
}

impl Route {
    /// Parses a path without the prefix and without a leading slash.
    pub(crate) fn parse(path: &str) -> Option<Self> {
        let segments: Vec<&str> = path.split('/').collect();
        Some(match segments[..] {
            [""] => Self::Overview,
            [.., ""] => return None,
            ["topology"] => Self::Topology,
            ["nodes"] => Self::Nodes,
            ["nodes", name] => Self::Node(decode(name)),
            ["stacks"] => Self::Stacks,
            ["stacks", name] => Self::Stack(decode(name)),
            ["services"] => Self::Services,
            ["services", name] => Self::Service(decode(name)),
            ["tasks"] => Self::Tasks,
            ["tasks", id] => Self::Task(decode(id)),
            ["traffic"] => Self::Traffic,
            ["ingress"] => Self::Ingress,
            ["security"] => Self::Security,
            ["security", "nodes", name] => Self::Exposure(decode(name)),
            ["machines"] => Self::Machines,
            ["events"] => Self::Events,
            ["actions", slug, id] => Self::Confirm(ActionKind::from_slug(slug)?, decode(id)),
            _ => return None,
        })
    }

    /// Returns a link to this page with one query parameter.
    pub(crate) fn with(self, name: &str, value: impl Display) -> Link {
        Link::from(self).with(name, value)
    }
}

impl Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overview => f.write_str("./"),
            Self::Topology => f.write_str("topology"),
            Self::Nodes => f.write_str("nodes"),
            Self::Node(name) => write!(f, "nodes/{}", encode(name)),
            Self::Stacks => f.write_str("stacks"),
            Self::Stack(name) => write!(f, "stacks/{}", encode(name)),
            Self::Services => f.write_str("services"),
            Self::Service(name) => write!(f, "services/{}", encode(name)),
            Self::Tasks => f.write_str("tasks"),
            Self::Task(id) => write!(f, "tasks/{}", encode(id)),
            Self::Traffic => f.write_str("traffic"),
            Self::Ingress => f.write_str("ingress"),
            Self::Security => f.write_str("security"),
            Self::Exposure(name) => write!(f, "security/nodes/{}", encode(name)),
            Self::Machines => f.write_str("machines"),
            Self::Events => f.write_str("events"),
            Self::Confirm(kind, id) => write!(f, "actions/{}/{}", kind.slug(), encode(id)),
        }
    }
}

impl Render for Route {
    fn render_to(&self, buffer: &mut String) {
        self.to_string().render_to(buffer);
    }
}

/// The parameters of a query string or a form. An empty value is the same as an absent one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Parameters(BTreeMap<String, String>);

impl Parameters {
    /// Parses `application/x-www-form-urlencoded` text.
    pub(crate) fn parse(text: &[u8]) -> Self {
        let pairs = form_urlencoded::parse(text).into_owned();
        let pairs = pairs.filter(|(_, value)| !value.is_empty());
        Self(pairs.take(MAX_PARAMETERS).collect())
    }

    /// Returns the value of a parameter, or an empty string.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns the names and the values of all parameters.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }
}

/// A page with its query parameters, such as filters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) route: Route,
    pub(crate) parameters: Parameters,
}

impl Link {
    /// Sets a parameter. An empty value removes it.
    pub(crate) fn with(mut self, name: &str, value: impl Display) -> Self {
        match value.to_string() {
            value if value.is_empty() => self.parameters.0.remove(name),
            value => self.parameters.0.insert(name.to_owned(), value),
        };
        self
    }
}

impl From<Route> for Link {
    fn from(route: Route) -> Self {
        let parameters = Parameters::default();
        Self { route, parameters }
    }
}

impl Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.route.fmt(f)?;
        let mut separator = '?';
        for (name, value) in &self.parameters.0 {
            write!(f, "{separator}{}={}", encode(name), encode(value))?;
            separator = '&';
        }
        Ok(())
    }
}

impl Render for Link {
    fn render_to(&self, buffer: &mut String) {
        self.to_string().render_to(buffer);
    }
}

fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

fn decode(segment: &str) -> String {
    let first = form_urlencoded::parse(segment.as_bytes()).next();
    first.map(|(text, _)| text.into_owned()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn routes_with_hostile_names_survive_a_round_trip() {
        let name = || "a/../b?c=d&e#f \"<é>".to_owned();
        let confirmations = ActionKind::ALL.map(|kind| Route::Confirm(kind, name()));
        let named = [
            Route::Node,
            Route::Stack,
            Route::Service,
            Route::Task,
            Route::Exposure,
        ];
        for route in named.map(|route| route(name())).into_iter().chain(confirmations) {
            let url = route.to_string();
            assert!(!url.contains(['?', '#', '"', '<', ' ']), "{url}");
            assert_eq!(Route::parse(&url), Some(route));
        }
    }

    #[test]
    fn unknown_paths_have_no_route() {
        for path in ["nodes/", "nodes/a/b", "actions/remove/a", "/nodes", "secrets"] {
            assert_eq!(Route::parse(path), None, "{path}");
        }
    }

    #[test]
    fn links_encode_parameters_and_omit_empty_ones() {
        let link = Route::Tasks.with("q", "a&b=c").with("page", 2).with("state", "");
        assert_eq!(link.to_string(), "tasks?page=2&q=a%26b%3Dc");
        assert_eq!(Parameters::parse(b"page=2&q=a%26b%3Dc&state="), link.parameters);
    }
}
