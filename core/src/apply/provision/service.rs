//! Services, their active instances, and the unknown VMs of a provider: those that have the
//! cluster's tag but no machine record.

use super::validation::check_instance;
use crate::apply::validation::{check_capacity, check_name};
use crate::apply::{Context, QUOTED_CHARS_MAX};
use crate::command::{Actor, Object, QuotaScope, Rejection, Reply, TokenScope};
use crate::detail;
use crate::limits::SERVICES_MAX;
use crate::provision::{Service, ServiceInstance, ServiceKind, is_generated_name};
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
        // A cluster has at most one portal.
        let existing_portal =
            self.portal().filter(|_| kind == ServiceKind::Portal).map(|(id, _)| *id);
        if let Some(existing_id) = self.service_named(name).or(existing_portal) {
            return Err(Rejection::AlreadyExists(Object::Service(existing_id)));
        }
        check_capacity(detail::too_many_services, self.services.len(), SERVICES_MAX)?;
        let id =
            self.add_principal(name, /* unix_login */ None, /* grants */ Vec::new())?;
        let service = Service {
            kind,
            active_instance: None,
            active_instance_changed_wall_ms: context.wall_ms,
            active_instance_changed_at_ms: context.now_ms,
            account_or_url: None,
            unknown_vms: Vec::new(),
            unknown_vms_to_delete: None,
        };
        self.services.insert(id, service);
        context.emit_changed(Object::Service(id));
        Ok(Reply::Created(Object::Service(id)))
    }

    /// Removes a service, and frees its name. Its certificates become useless: they refer to its
    /// id, which is never reused.
    pub(super) fn remove_service(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
    ) -> Result<Reply, Rejection> {
        let object = Object::Service(id);
        self.services.get(&id).ok_or(Rejection::NotFound(object))?;
        // Checking the pools covers their machines too: a pool with live machines cannot change its
        // provider.
        if let Some(pool) = self.pools_of_provider(id).next() {
            let problem = detail::service_used_by_pool(&self.pools[pool].name);
            return Err(Rejection::InUse(object, problem));
        }
        if self.services.remove(&id).is_some_and(|service| service.kind == ServiceKind::Portal) {
            self.outbox.webhooks = Default::default();
        }
        let name = self.principals[id].name.clone();
        self.principals.remove(id, &name);
        self.quota_table.set_quota(QuotaScope::Owner(id), None);
        self.drop_tokens(context, |token| {
            token.scope == TokenScope::Login(id) || token.created_by == Actor::User(id)
        });
        context.emit_changed(object);
        Ok(Reply::Done)
    }

    /// Records an operator's request that the provider delete an unknown VM.
    pub(super) fn request_unknown_vm_deletion(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        name: &str,
    ) -> Result<Reply, Rejection> {
        let object = Object::Service(id);
        let service = self.services.get(&id).ok_or(Rejection::NotFound(object))?;
        if !service.unknown_vms.iter().any(|unknown_name| **unknown_name == *name) {
            let problem = detail::no_unknown_vm(detail::quote(name, QUOTED_CHARS_MAX));
            return Err(Rejection::invalid("machine", problem));
        }
        // Delete only VMs with a name that the cluster could have generated: any user of the cloud
        // account can copy the cluster's tag to another VM.
        if !is_generated_name(name) {
            let problem = detail::foreign_vm(detail::quote(name, QUOTED_CHARS_MAX));
            return Err(Rejection::invalid("machine", problem));
        }
        if !service.is_deletion_requested(name) {
            let vms_to_delete = self.services[id].unknown_vms_to_delete.get_or_insert_default();
            vms_to_delete.push(name.into());
            vms_to_delete.sort_unstable();
            context.emit_changed(object);
        }
        Ok(Reply::Done)
    }

    /// Sets or clears a service's active instance. The cloud account may change only while the
    /// service has no machines.
    pub(super) fn set_active_instance(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        instance: Option<&ServiceInstance>,
    ) -> Result<Reply, Rejection> {
        let object = Object::Service(id);
        let service = self.services.get(&id).ok_or(Rejection::NotFound(object))?;
        instance.map_or(Ok(()), check_instance)?;
        if service.active_instance.as_ref() == instance {
            return Ok(Reply::Done);
        }
        if let (Some(old_account), Some(new_instance)) = (&service.account_or_url, instance)
            && *old_account != new_instance.account_or_url
        {
            let pools: Vec<_> = self.pools_of_provider(id).collect();
            if pools.iter().any(|pool| self.machines_of(*pool).next().is_some()) {
                let problem = detail::account_differs(old_account, &new_instance.account_or_url);
                return Err(Rejection::WrongState(object, problem));
            }
            // In another account, the same shape name may be a different machine type.
            for pool in pools {
                self.managed_pools[pool].shape_infos.fill_with(Default::default);
                self.recompute_pool_node_sizes(pool);
            }
            self.services[id].set_unknown_vms(Vec::new());
        }
        self.store_active_instance(context, id, instance);
        Ok(Reply::Done)
    }

    /// Clears the active instance of every service. Instances are connected to one leader, so none
    /// is active under a new one.
    pub(in crate::apply) fn deactivate_services(&mut self, context: &mut Context) {
        let active_services =
            self.services.iter().filter(|(_, service)| service.active_instance.is_some());
        for id in active_services.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.store_active_instance(context, id, None);
        }
    }

    fn store_active_instance(
        &mut self,
        context: &mut Context,
        id: PrincipalId,
        instance: Option<&ServiceInstance>,
    ) {
        let service = &mut self.services[id];
        service.active_instance = instance.cloned();
        service.active_instance_changed_at_ms = context.now_ms;
        service.active_instance_changed_wall_ms = context.wall_ms;
        if let Some(instance) = instance {
            service.account_or_url = Some(instance.account_or_url.clone());
        }
        context.emit_changed(Object::Service(id));
    }
}
