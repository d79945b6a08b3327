//! Services, their active instances and their unknown VMs.

use super::validation::check_instance;
use crate::apply::Context;
use crate::apply::validation::{check_capacity, check_name};
use crate::command::{Actor, LimitScope, Object, Rejection, Reply, Scope};
use crate::detail;
use crate::limits::SERVICES_MAX;
use crate::provision::{Instance, Service, ServiceKind, is_generated_name};
use crate::state::State;
use yard_common::id::PrincipalId;

impl State {
    pub(super) fn add_service(
        &mut self,
        context: &mut Context,
        name: &str,
        kind: ServiceKind,
    ) -> Result<Reply, Rejection> {
        check_name(self.feature_level, "name", name)?;
        let portal = self.portal().filter(|_| kind == ServiceKind::Portal).map(|(id, _)| *id);
        if let Some(taken) = self.service_named(name).or(portal) {
            return Err(Rejection::AlreadyExists(Object::Service(taken)));
        }
        check_capacity(detail::too_many_services, self.services.len(), SERVICES_MAX)?;
        let id = self.add_principal(name, None, Vec::new())?;
        let service = Service {
            kind,
            active: None,
            changed_wall_ms: context.wall_ms,
            changed_ms: context.now_ms,
            account: None,
            unknown_machines: Vec::new(),
            discarded: None,
        };
        self.services.insert(id, service);
        context.changed(Object::Service(id));
        Ok(Reply::Made(Object::Service(id)))
    }

    /// Removes a service, and frees its name. Certificates refer to its id, which is never reused.
    pub(super) fn remove_service(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
    ) -> Result<Reply, Rejection> {
        let object = Object::Service(id);
        self.services.get(&id).ok_or(Rejection::NotFound(object))?;
        // A pool with live machines keeps its provider, so this covers them too.
        if let Some(pool) = self.pools_of_provider(id).next() {
            let what = detail::service_used_by_pool(&self.pools[pool].name);
            return Err(Rejection::InUse(object, what));
        }
        if self.services.remove(&id).is_some_and(|service| service.kind == ServiceKind::Portal) {
            self.outbox.webhooks = Default::default();
        }
        let name = self.principals[id].name.clone();
        self.principals.remove(id, &name);
        self.holdings.set_limit(LimitScope::Owner(id), None);
        self.drop_tokens(context, |token| {
            token.scope == Scope::Login(id) || token.by == Actor::User(id)
        });
        context.changed(object);
        Ok(Reply::Done)
    }

    pub(super) fn delete_unknown(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        name: &str,
    ) -> Result<Reply, Rejection> {
        let object = Object::Service(id);
        let service = self.services.get(&id).ok_or(Rejection::NotFound(object))?;
        if !service.unknown_machines.iter().any(|unknown| **unknown == *name) {
            return Err(Rejection::invalid(
                "machine",
                detail::no_unknown_vm(detail::quote(name, 80)),
            ));
        }
        // Any user of the cloud account can copy the cluster's tag to another VM.
        if !is_generated_name(name) {
            return Err(Rejection::invalid("machine", detail::foreign_vm(detail::quote(name, 80))));
        }
        if !service.is_discarded(name) {
            let discarded = self.services[id].discarded.get_or_insert_default();
            discarded.push(name.into());
            discarded.sort_unstable();
            context.changed(object);
        }
        Ok(Reply::Done)
    }

    pub(super) fn set_instance(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        instance: Option<&Instance>,
    ) -> Result<Reply, Rejection> {
        let object = Object::Service(id);
        let service = self.services.get(&id).ok_or(Rejection::NotFound(object))?;
        instance.map_or(Ok(()), check_instance)?;
        if service.active.as_ref() == instance {
            return Ok(Reply::Done);
        }
        if let (Some(old), Some(new)) = (&service.account, instance)
            && *old != new.account
        {
            let pools: Vec<_> = self.pools_of_provider(id).collect();
            if pools.iter().any(|pool| self.machines_of(*pool).next().is_some()) {
                let state = detail::account_differs(old, &new.account);
                return Err(Rejection::WrongState(object, state));
            }
            // In another account, the same shape name may be a different machine type.
            for pool in pools {
                self.managed_pools[pool].shapes.fill_with(Default::default);
                self.measure_pool(pool);
            }
            self.services[id].set_unknown(Vec::new());
        }
        self.activate(context, id, instance);
        Ok(Reply::Done)
    }

    /// Instances are connected to one leader, so none is active under a new one.
    pub(in crate::apply) fn deactivate_services(&mut self, context: &mut Context) {
        let active = self.services.iter().filter(|(_, service)| service.active.is_some());
        for id in active.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.activate(context, id, None);
        }
    }

    fn activate(&mut self, context: &mut Context, id: PrincipalId, instance: Option<&Instance>) {
        let service = &mut self.services[id];
        service.active = instance.cloned();
        service.changed_ms = context.now_ms;
        service.changed_wall_ms = context.wall_ms;
        if let Some(instance) = instance {
            service.account = Some(instance.account.clone());
        }
        context.changed(Object::Service(id));
    }
}
