//! Configs: non-secret files for services, which every user may read.

use bulkhead_proto::limits;
use bulkhead_proto::template;
use bulkhead_proto::wire::{Config, CreateConfigRequest, Kind};
use bulkhead_raft::state::State;
use tonic::Status;

use super::values;
use crate::api::control::change::{PlannedTransaction, check_version};
use crate::api::control::check;

/// Computes the state changes that create a config or give an existing config a new value.
pub(crate) fn create(state: &State, request: &CreateConfigRequest) -> Result<PlannedTransaction, Status> {
    check::file_name(&request.name)?;
    check::labels(&request.labels)?;
    values::check_size("config", request.value.len(), limits::MAX_CONFIG_BYTES)?;
    if request.template {
        let text = std::str::from_utf8(&request.value);
        let text = text.map_err(|_| check::invalid("value", "a template must be valid UTF-8"))?;
        if let Some(unknown) = template::find_unknown(text) {
            let why = format!(
                "unknown placeholder {unknown}; the valid ones are {}",
                template::NAMES.join(", ")
            );
            return Err(check::invalid("value", &why));
        }
    }
    let old = state.named::<Config>(&request.name).filter(|_| request.replace);
    check_version(old, request.version, &request.request_id)?;
    let old_owner = old.map(|old| old.stack.as_str());
    let new = Config {
        stack: values::owner(state, Kind::Config, &request.name, &request.stack, old_owner)?,
        shared_with: old.map(|old| old.shared_with.clone()).unwrap_or_default(),
        id: request.config_id.clone(),
        name: request.name.clone(),
        value: request.value.clone(),
        labels: request.labels.clone(),
        template: request.template,
        size: u32::try_from(request.value.len()).unwrap_or(u32::MAX),
        ..Default::default()
    };
    if let Some(old) = old.filter(|old| (&old.value, old.template) == (&new.value, new.template)) {
        return Ok(PlannedTransaction::edit(old, |config| config.labels = new.labels));
    }
    values::check_combined_size(old.map_or(0, |config| config.value.len()), new.value.len())?;
    Ok(values::store(old, new, |config| &mut config.successor))
}

#[cfg(test)]
mod tests {
    use bulkhead_proto::Code;

    use super::*;
    use crate::api::control::object::{StateObject as _, find};
    use crate::api::control::testing::{apply_plan, assert_error, plan, state};

    fn request(id: u8, value: &str) -> CreateConfigRequest {
        CreateConfigRequest {
            request_id: vec![id; 16],
            config_id: vec![id; 16],
            name: "site.conf".into(),
            value: value.into(),
            ..Default::default()
        }
    }

    #[test]
    fn replacing_a_config_moves_its_name_to_the_new_config_and_keeps_the_old_value() {
        let mut state = state([]);
        let first = request(1, "a");
        let planned = plan(create(&state, &first).expect("good"));
        apply_plan(&mut state, &first.request_id, planned);
        let taken = plan(create(&state, &request(2, "b")).expect("a plan"));
        assert_eq!(
            taken.changes.len(),
            1,
            "the name conflict is only detected at commit"
        );
        let again = CreateConfigRequest {
            replace: true,
            ..request(2, "a")
        };
        assert!(
            matches!(create(&state, &again), Ok(PlannedTransaction { id, changes, .. }) if id == [1; 16] && changes.is_empty())
        );

        let second = CreateConfigRequest {
            replace: true,
            ..request(2, "b")
        };
        let planned = plan(create(&state, &second).expect("good"));
        apply_plan(&mut state, &second.request_id, planned);
        let found = find::<Config>(&state, "site.conf").expect("the new one");
        assert_eq!((&found.id[..], &found.value[..]), (&[2; 16][..], &b"b"[..]));
        let old = state.by_id::<Config>(&[1; 16]).expect("still there");
        assert_eq!((&old.successor[..], old.name()), (&[2; 16][..], None));
    }

    #[test]
    fn only_one_update_is_based_on_each_version() {
        let mut state = state([]);
        let update = |id, value, version| CreateConfigRequest {
            replace: true,
            version: Some(version),
            ..request(id, value)
        };
        let removed = create(&state, &update(1, "a", 1)).expect_err("there is no such config");
        assert_error(&removed, Code::Conflict, "modified concurrently", "");
        let planned = plan(create(&state, &request(1, "a")).expect("good"));
        apply_plan(&mut state, &[1; 16], planned);
        let version = find::<Config>(&state, "site.conf").expect("created").version();

        let planned = plan(create(&state, &update(2, "b", version)).expect("the version is current"));
        apply_plan(&mut state, &[2; 16], planned);
        let retried = create(&state, &update(2, "b", version)).expect("a retry succeeds");
        assert!(retried.changes.is_empty());
        let second = create(&state, &update(3, "c", version)).expect_err("the version is outdated");
        assert_error(&second, Code::Conflict, "modified concurrently", "");
    }

    #[test]
    fn template_with_unknown_placeholder_is_rejected() {
        let state = state([]);
        let template = |value: &str| {
            create(
                &state,
                &CreateConfigRequest {
                    template: true,
                    ..request(1, value)
                },
            )
        };
        assert!(template("n = {{ .Task.Slot }} {{env \"A\"}}").is_ok());
        assert_error(
            &template("{{.Task.Colour}}").expect_err("none such"),
            Code::BadField,
            "{{.Task.Colour}}",
            "",
        );
    }
}
