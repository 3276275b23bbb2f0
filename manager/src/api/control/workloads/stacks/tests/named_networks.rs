use super::*;
use crate::controllers::orchestrator::delete_unused_networks;

/// Returns the deployment of a stack whose file defines the network `name`.
fn defining(id: u8, stack: &str, name: &str) -> DeployStackRequest {
    let mut web = spec("web", &[name]);
    (web.name, web.stack) = (format!("{stack}_web"), stack.into());
    web.networks[0].create = true;
    DeployStackRequest {
        stack: stack.into(),
        ..request(id, vec![web])
    }
}

#[test]
fn named_network_belongs_to_the_stack_that_has_created_it() {
    let mut state = state([image(1, "web:1")]);
    let external = deploy(&state, &request(4, vec![spec("web", &["spine"])])).expect_err("it is not created");
    assert_error(&external, Code::UnknownReference, "spine", "network create");
    assert_eq!(
        commit(&mut state, &defining(5, "blog", "spine")),
        ["Create Network spine"]
    );
    assert_eq!(
        deploy(&state, &defining(6, "blog", "spine"))
            .expect("valid")
            .changes,
        []
    );
    let (admin, confined) = (UserAccess::admin("root"), user(UserRole::Deployer));
    for (access, name, code) in [
        (&admin, "spine", Code::NotShared),
        (&admin, "blog_back", Code::OtherOwner),
        (&admin, "future_default", Code::OtherOwner),
        (&confined, "spine", Code::OtherOwner),
        (&confined, "unused", Code::OtherOwner),
    ] {
        let error = deploy_as(access, &state, &defining(7, "shop", name)).expect_err(name);
        assert_error(&error, code, name, name);
    }
}

#[test]
fn prune_keeps_a_shared_network_and_the_services_of_the_other_stack() {
    for (pruned, other) in [("blog", "shop"), ("shop", "blog")] {
        let mut state = state([image(1, "web:1")]);
        commit(&mut state, &defining(5, "blog", "spine"));
        let mut network = state.named::<Network>("spine").expect("it was created").clone();
        network.shared_with = vec!["shop".into()];
        testing::commit(&mut state, vec![replace(network)]);
        assert_eq!(commit(&mut state, &defining(6, "shop", "spine")), [""; 0]);

        let prune = DeployStackRequest {
            stack: pruned.into(),
            prune: true,
            ..request(7, Vec::new())
        };
        let deployment = deploy(&state, &prune).expect("valid");
        let removed = deployment.changes.iter().flat_map(|change| &change.before);
        assert_eq!(Vec::from_iter(removed.map(|spec| spec.stack.as_str())), [pruned]);
        assert_eq!(deployment.object_changes, []);
        for (stack, deleted) in [(pruned, 0), (other, 1)] {
            let removal = delete(
                state
                    .named::<Service>(&format!("{stack}_web"))
                    .expect("it exists"),
            );
            testing::commit(&mut state, vec![removal]);
            assert_eq!(delete_unused_networks(&state).steps.len(), deleted);
        }
    }
}
