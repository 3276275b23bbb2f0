//! The macros that turn the table of fields into functions and views.

/// What a change of a field does to a service's running tasks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ChangeEffect {
    /// The field is part of the task template, so a change starts a rolling update.
    ReplacesTasks,
    /// The field changes in place, and a rollback leaves it as it is.
    KeepsTasks,
    /// The field changes in place, but belongs to one task template: the tasks of an older template keep its value, and a
    /// rollback restores it.
    PerTemplate,
}

/// Whether a signed service definition covers a field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SignatureCoverage {
    Signed,
    Unsigned,
}

/// Defines a struct that borrows some fields of a spec.
macro_rules! view {
    ($(#[$doc:meta])* $view:ident { $($field:ident: $type:ty,)* }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq)]
        pub struct $view<'a> {
            $(
                #[doc = concat!("See [`ServiceSpec::", stringify!($field), "`].")]
                pub $field: &'a $type,
            )*
        }

        impl<'a> $view<'a> {
            /// Borrows this view's fields from `spec`.
            pub fn of(spec: &'a ServiceSpec) -> Self {
                Self { $($field: &spec.$field,)* }
            }

            /// Returns a spec in which only this view's fields are set.
            pub fn to_spec(self) -> ServiceSpec {
                ServiceSpec { $($field: self.$field.to_owned(),)* ..ServiceSpec::default() }
            }
        }
    };
}

/// Expands the table. An optional group can only be repeated if it binds a variable, so each view's name is followed
/// by a lifetime that is never given.
macro_rules! spec_table {
    ($(
        $field:ident: $type:ty = $effect:ident, $coverage:ident, [
            $(sandbox $($sandbox:lifetime)?)?
            $(routing $($routing:lifetime)?)?
            $(inbound $($inbound:lifetime)?)?
            $(published $($published:lifetime)?)?
        ];
    )*) => {
        use super::generate::{ChangeEffect, SignatureCoverage, view};

        /// Returns a spec that combines two versions. Fields that apply to all tasks of a service, such as the
        /// replica count, come from `newest`. All others come from `older`.
        pub fn with_task_template(newest: &ServiceSpec, older: &ServiceSpec) -> ServiceSpec {
            let source = |effect| match effect {
                ChangeEffect::ReplacesTasks | ChangeEffect::PerTemplate => older,
                ChangeEffect::KeepsTasks => newest,
            };
            ServiceSpec { $($field: source(ChangeEffect::$effect).$field.to_owned(),)* }
        }

        /// Returns a spec in which only the fields that replace tasks are set.
        pub(super) fn replacing_fields(spec: &ServiceSpec) -> ServiceSpec {
            let empty = ServiceSpec::default();
            let source = |effect| match effect {
                ChangeEffect::ReplacesTasks => spec,
                ChangeEffect::KeepsTasks | ChangeEffect::PerTemplate => &empty,
            };
            ServiceSpec { $($field: source(ChangeEffect::$effect).$field.to_owned(),)* }
        }

        /// Returns a spec with the fields of `signed` that a signature covers, and the other fields of `unsigned`.
        pub fn with_unsigned_fields(signed: &ServiceSpec, unsigned: &ServiceSpec) -> ServiceSpec {
            let source = |coverage| match coverage {
                SignatureCoverage::Signed => signed,
                SignatureCoverage::Unsigned => unsigned,
            };
            ServiceSpec { $($field: source(SignatureCoverage::$coverage).$field.to_owned(),)* }
        }

        /// Returns the name of the first field that a signature covers and in which the specs differ.
        pub fn first_signed_difference(left: &ServiceSpec, right: &ServiceSpec) -> Option<&'static str> {
            let fields = [$(
                (stringify!($field), SignatureCoverage::$coverage, <$type>::ne(&left.$field, &right.$field))
            ),*];
            let mut signed = fields.into_iter().filter(|(_, coverage, _)| *coverage == SignatureCoverage::Signed);
            signed.find(|(_, _, differs)| *differs).map(|(field, _, _)| field)
        }

        view! {
            /// The fields that the worker translates into a task's process and sandbox.
            SandboxSpec { $($($($sandbox)? $field: $type,)?)* }
        }
        view! {
            /// The fields that a node's proxy receives for each task. It must not see others, such as the environment.
            RoutingSpec { $($($($routing)? $field: $type,)?)* }
        }
        view! {
            /// The fields that decide which clients may connect to a service, and by which names. When one changes,
            /// the managers update the nodes of the service and of its clients.
            InboundSpec { $($($($inbound)? $field: $type,)?)* }
        }
        view! {
            /// The fields that the list of published ports depends on. Every worker receives that list.
            PublishedSpec { $($($($published)? $field: $type,)?)* }
        }
    };
}

pub(super) use {spec_table, view};
