//! Checks gRPC calls before their service sees them, and ends the streams of users who lose their rights.

use super::Caller;
use auth::{Denial, Rights, Roles, Rule, audit, table};
use bytes::Bytes;
use futures_util::future::{Either, select};
use proto::rpc::{CallContext, LocalFuture, RawInbound, RawOutbound, Service, Shape, Status, refuse};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

/// How often an open stream compares its user's rights with those it had.
const STREAM_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A service behind the rules of its methods.
pub(crate) struct Guarded(pub(crate) Rc<dyn Service>);

impl Guarded {
    /// Checks the start of a call, and makes the user of a forwarded one its caller.
    fn admit(&self, method: &str, cx: &mut CallContext) -> Result<(Rc<Caller>, Rule), Status> {
        let call = Name(self.0.name(), method);
        let mut caller = Caller::of(cx).ok_or_else(|| Status::unauthenticated("authorization needs mutual TLS"))?;
        let rule = match table::method(call.0, method) {
            Some(rule) => rule,
            None => caller.deny(&call, Denial::NoRule).map(|()| Rule::Anyone)?,
        };
        if let Some(user) = caller.delegator(cx) {
            cx.caller = Some(Rc::clone(&user).erased());
            if !matches!(rule, Rule::Relay) {
                caller = user;
            }
        }
        caller.check(&call, |rights| rule.check_call(rights))?;
        Ok((caller, rule))
    }
}

#[derive(derive_more::Display)]
#[display("{_0}/{_1}")]
struct Name<'a>(&'static str, &'a str);

impl Service for Guarded {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn shape(&self, method: &str) -> Option<Shape> {
        self.0.shape(method)
    }

    fn busy_response(&self, method: &str, reason: &str) -> Option<Bytes> {
        self.0.busy_response(method, reason)
    }

    fn unary(&self, method: &str, mut cx: CallContext, request: Bytes) -> LocalFuture<Result<Bytes, Status>> {
        let admitted = self.admit(method, &mut cx).and_then(|(caller, rule)| {
            let call = Name(self.0.name(), method);
            caller.check(&call, |rights| rule.check_message(rights, &request))?;
            if let Some(read) = audit::reader(call.0, method) {
                caller.log_actions(&call, read, &request);
            } else if rule.is_change() {
                caller.log_change(&call);
            }
            Ok(())
        });
        admitted.map_or_else(refuse, |()| self.0.unary(method, cx, request))
    }

    fn stream(
        &self,
        method: &str,
        mut cx: CallContext,
        mut inbound: Box<dyn RawInbound>,
        outbound: Rc<dyn RawOutbound>,
    ) -> LocalFuture<Result<(), Status>> {
        let (caller, rule) = match self.admit(method, &mut cx) {
            Ok(admitted) => admitted,
            Err(status) => return refuse(status),
        };
        if matches!(rule, Rule::Anyone) || caller.rights().has(Roles::NODE) {
            return self.0.stream(method, cx, inbound, outbound);
        }
        let call: Rc<str> = Name(self.0.name(), method).to_string().into();
        let reader = audit::reader(self.0.name(), method);
        if rule.is_change() && reader.is_none() {
            caller.log_change(&call);
        }
        if reader.is_some() || matches!(rule, Rule::Message(_) | Rule::ChangeOf(_)) {
            inbound =
                Box::new(CheckedInbound { inbound, caller: Rc::clone(&caller), rule, reader, call: Rc::clone(&call) });
        }
        let work = self.0.stream(method, cx, inbound, outbound);
        Box::pin(async move {
            match select(pin!(until_revoked(&caller, rule, &call)), work).await {
                Either::Left((result, _)) | Either::Right((result, _)) => result,
            }
        })
    }
}

/// Fails once the user may no longer have the stream.
async fn until_revoked(caller: &Caller, rule: Rule, call: &Rc<str>) -> Result<(), Status> {
    let mut before: Arc<Rights> = Arc::clone(&caller.rights());
    let reductions = caller.reductions();
    loop {
        executor::sleep(STREAM_CHECK_INTERVAL).await;
        let now = Arc::clone(&caller.rights());
        if Arc::ptr_eq(&before, &now) {
            continue;
        }
        caller.check(call, |rights| rule.check_call(rights))?;
        // The client opens another stream, on which each subscription is checked again.
        if rule.subscribes() && caller.is_enforced() && caller.reductions() > reductions {
            return Err(Status::unavailable("the user's rights have been reduced; open the stream again"));
        }
        before = now;
    }
}

/// The requests of a stream. A denied one becomes the stream's error.
struct CheckedInbound {
    inbound: Box<dyn RawInbound>,
    caller: Rc<Caller>,
    rule: Rule,
    reader: Option<audit::Reader>,
    call: Rc<str>,
}

impl RawInbound for CheckedInbound {
    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        Poll::Ready(ready!(self.inbound.poll_message(cx)).map(|message| {
            let message = message?;
            self.caller.check(&self.call, |rights| self.rule.check_message(rights, &message))?;
            self.reader.into_iter().for_each(|read| self.caller.log_actions(&self.call, read, &message));
            Ok(message)
        }))
    }

    fn partial_bytes(&self) -> usize {
        self.inbound.partial_bytes()
    }

    fn take_charge(&mut self) -> Option<base::quota::Charge> {
        self.inbound.take_charge()
    }

    fn accept_large_messages(&mut self, bytes: usize) {
        self.inbound.accept_large_messages(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Authorizer;
    use auth::{Mode, Policy, Settings};
    use proto::pdpb::{Pd, PdService};
    use proto::rpc::Code;

    /// Responds to every admitted call with UNIMPLEMENTED.
    struct Empty;

    impl Pd for Empty {}

    #[test]
    fn a_subscription_ends_if_its_right_was_granted_and_revoked_between_two_checks() {
        executor::run_one(executor::IoChoice::Epoll, || async {
            let settings = Settings { mode: Mode::Enforce, nodes: vec![], admins: vec![] };
            let authorizer = Authorizer::new(settings).expect("authorization is on");
            let assign = |roles: &[&str]| {
                let users = [("ann".into(), roles.iter().map(|role| (*role).into()).collect())].into();
                authorizer.load(Some(&Policy { users, ..Policy::default() }.encode()));
            };
            let (ann, call) = (Caller::new("ann", None, Some(authorizer.clone())), "Watch".into());
            assign(&[]);
            let rule = table::method("etcdserverpb.Watch", "Watch").expect("a rule");
            let mut revoked = pin!(until_revoked(&ann, rule, &call));
            assert!(futures_util::poll!(&mut revoked).is_pending());
            assign(&["tidb"]);
            assert!(ann.rights().has(Roles::TIDB));
            assign(&[]);
            let ended = executor::timeout(40 * STREAM_CHECK_INTERVAL, revoked).await.expect("the stream ends");
            assert_eq!(ended.map_err(|status| status.code), Err(Code::Unavailable));
        });
    }

    #[test]
    fn without_a_readable_policy_or_a_rule_calls_are_refused() {
        executor::run_one(executor::IoChoice::Epoll, || async {
            let settings = Settings { mode: Mode::Enforce, nodes: vec!["node".into()], admins: vec!["root".into()] };
            let authorizer = Authorizer::new(settings).expect("authorization is on");
            let [ann, root, node] =
                ["ann", "root", "node"].map(|name| Caller::new(name, None, Some(authorizer.clone())));
            let service = Guarded(Rc::new(PdService::new(Rc::new(Empty))));
            let call = async |caller: &Rc<Caller>, method| {
                let cx = CallContext { caller: Some(Rc::clone(caller).erased()), ..CallContext::default() };
                service.unary(method, cx, Bytes::new()).await.expect_err("no method is served").code
            };
            assert_eq!(call(&ann, "GetMembers").await, Code::Unavailable);
            assert_eq!(call(&root, "GetMembers").await, Code::Unimplemented);
            assert_eq!(call(&node, "NewMethod").await, Code::PermissionDenied);

            let policy = Policy { users: [("ann".into(), [].into())].into(), ..Policy::default() }.encode();
            for (stored, code) in [
                (None, Code::PermissionDenied),
                (Some(&policy[..]), Code::Unimplemented),
                (Some(br#"{"format":2}"#), Code::Unavailable),
            ] {
                authorizer.load(stored);
                assert_eq!(call(&ann, "GetMembers").await, code);
            }
        });
    }
}
