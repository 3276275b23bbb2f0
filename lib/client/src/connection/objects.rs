//! Lists, fetches, creates and removes objects of any kind.

use bulkhead_proto::Code;
use bulkhead_proto::object::{IntoObject as _, ObjectKindInfo, StateObject, kind_info, plural};
use bulkhead_proto::wire::{CreateRequest, Kind, ListItem, ListRequest, RemoveRequest};

use super::{ApiConnection, Control};
use crate::error::ClientError;
use crate::text;

impl ApiConnection {
    /// Fetches all pages of a list.
    pub async fn list(&mut self, mut request: ListRequest) -> Result<Vec<ListItem>, ClientError> {
        let subject = list_subject(&request);
        let mut all = Vec::new();
        loop {
            let page = self
                .query(&subject, request.clone(), Control::list_objects)
                .await?;
            all.extend(page.objects);
            if page.next.is_empty() {
                return Ok(all);
            }
            request.after = page.next;
        }
    }

    /// Lists all objects of one kind, such as all services. The results omit the status information that
    /// managers compute for list responses.
    pub async fn all<T: StateObject>(&mut self) -> Result<Vec<T>, ClientError> {
        let all = self.list(ListRequest::of(T::KIND)).await?;
        Ok(all.iter().filter_map(|listed| listed.of().cloned()).collect())
    }

    /// Fetches the object of the given kind whose name or ID is `selector`.
    pub async fn one(&mut self, kind_info: ObjectKindInfo, selector: &str) -> Result<ListItem, ClientError> {
        let request = ListRequest {
            selector: selector.to_owned(),
            ..ListRequest::of(kind_info.kind)
        };
        let subject = list_subject(&request);
        let found = self.list(request).await?.into_iter().next();
        found.ok_or_else(|| {
            let help = format!("run 'bulkhead {}' to list them", kind_info.list_command);
            let reason = "no object has this name, ID or ID prefix";
            ClientError::new(Code::NotFound, subject, reason, help)
        })
    }

    /// Fetches the stored object with the name or ID `selector`, without the status that managers compute for lists.
    pub async fn get<T: StateObject + Default>(&mut self, selector: &str) -> Result<T, ClientError> {
        let found = self.one(T::ABOUT, selector).await?;
        Ok(found.of().cloned().unwrap_or_default())
    }

    /// Creates a cluster object that the manager stores without modification, and returns the object's ID.
    pub async fn create<T: StateObject>(&mut self, object: T) -> Result<Vec<u8>, ClientError> {
        let subject = format!("{} {}", T::ABOUT.noun, object.name().unwrap_or_default());
        let request = CreateRequest {
            request_id: text::new_id().to_vec(),
            object: Some(object.into_object()),
        };
        let response = self.change(&subject, request, Control::create_object).await?;
        Ok(response.id)
    }

    /// Removes an object.
    pub async fn remove(&mut self, subject: &str, request: RemoveRequest) -> Result<(), ClientError> {
        let removed = self.change(subject, request, Control::remove_object);
        removed.await.map(drop)
    }
}

/// Returns the text that names a list request in error messages.
fn list_subject(request: &ListRequest) -> String {
    let noun = kind_info(request.kind()).map_or("object", |kind| kind.noun);
    match (&*request.selector, &*request.service, &*request.node) {
        ("", "", "") => plural(noun),
        ("", "", node) => format!("node {node}"),
        ("", service, _) => format!("service {service}"),
        (selector, ..) => format!("{noun} {selector}"),
    }
}

/// Returns the request that removes an object by ID. Removing by name would be unsafe. A stalled manager
/// could process the request long after another manager has handled a retry, and would then remove a newer
/// object with the same name.
pub fn removal(kind: Kind, id: &[u8]) -> RemoveRequest {
    RemoveRequest {
        request_id: text::new_id().to_vec(),
        kind: kind.into(),
        selector: text::id(id),
        ..Default::default()
    }
}
