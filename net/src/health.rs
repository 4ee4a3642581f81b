//! The `grpc.health.v1` service, which clients and load balancers use to check a server.

use executor::Notify;
use proto::health::health_check_response::ServingStatus;
use proto::health::{self, HealthCheckRequest, HealthCheckResponse};
use proto::rpc::{CallContext, Outbound, Service, Status};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The health status of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serving {
    /// The service handles requests.
    Yes,
    /// The service does not handle requests.
    No,
    /// The status is unknown. client-go treats this as unknown liveness, not as an unreachable store.
    Unknown,
}

impl Serving {
    fn to_response(self) -> HealthCheckResponse {
        health_response(match self {
            Serving::Yes => ServingStatus::Serving,
            Serving::No => ServingStatus::NotServing,
            Serving::Unknown => ServingStatus::Unknown,
        })
    }
}

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

/// The health service of one core. The empty service name stands for the whole server, which starts as serving.
#[derive(smart_default::SmartDefault)]
pub struct Health {
    #[default(RefCell::new(BTreeMap::from([(String::new(), Serving::Yes)])))]
    services: RefCell<BTreeMap<String, Serving>>,
    changed: Notify,
    is_stopped: Cell<bool>,
}

impl Health {
    /// Creates a health service that knows only the whole server's status.
    pub fn new() -> Rc<Health> {
        Rc::default()
    }

    /// Returns the service to add to a [`Router`](crate::Router).
    pub fn service(self: &Rc<Self>) -> Rc<dyn Service> {
        Rc::new(health::HealthService::new(Rc::clone(self)))
    }

    /// Sets the status of a service (`""` for the whole server), and notifies the watchers.
    pub fn set(&self, service: &str, serving: Serving) {
        self.services.borrow_mut().insert(service.to_owned(), serving);
        self.changed.notify();
    }

    /// Marks all services as not serving. Each watcher receives that status, and then its stream ends.
    pub fn stop(&self) {
        self.services.borrow_mut().values_mut().for_each(|serving| *serving = Serving::No);
        self.is_stopped.set(true);
        self.changed.notify();
    }

    fn find(&self, service: &str) -> Option<Serving> {
        self.services.borrow().get(service).copied()
    }
}

impl health::Health for Health {
    async fn check(&self, _cx: CallContext, request: HealthCheckRequest) -> Result<HealthCheckResponse, Status> {
        let serving = self.find(&request.service);
        let serving = serving.ok_or_else(|| Status::not_found(format!("unknown service {}", request.service)))?;
        Ok(serving.to_response())
    }

    async fn watch(
        &self,
        _cx: CallContext,
        request: HealthCheckRequest,
        responses: Outbound<HealthCheckResponse>,
    ) -> Result<(), Status> {
        let mut last_sent = None;
        loop {
            let changed = self.changed.notified();
            let serving = self.find(&request.service);
            if last_sent != Some(serving) {
                let unknown = health_response(ServingStatus::ServiceUnknown);
                responses.send(&serving.map_or(unknown, Serving::to_response)).await?;
                last_sent = Some(serving);
                continue;
            }
            if self.is_stopped.get() {
                return Err(Status::unavailable("the server is shutting down"));
            }
            changed.await;
        }
    }
}
