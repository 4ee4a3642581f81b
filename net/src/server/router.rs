//! Routes a request path to its service.

use crate::guard::Guarded;
use proto::rpc::{Service, Shape, Status};
use std::rc::Rc;

/// The services of a server.
#[derive(Default)]
pub struct Router {
    services: Vec<Rc<dyn Service>>,
}

impl Router {
    /// Creates an empty router.
    pub fn new() -> Router {
        Router::default()
    }

    /// Adds a service, replacing any service with the same name.
    #[must_use]
    #[allow(clippy::should_implement_trait, reason = "a builder method, not addition")]
    pub fn add(mut self, service: Rc<dyn Service>) -> Router {
        self.services.retain(|other| other.name() != service.name());
        self.services.push(service);
        self
    }

    /// Returns a router with each service behind the rules of its methods.
    pub(crate) fn guarded(&self) -> Router {
        let guard = |service: &Rc<dyn Service>| Rc::new(Guarded(Rc::clone(service))) as Rc<dyn Service>;
        Router { services: self.services.iter().map(guard).collect() }
    }

    /// Returns the service, method name and shape for a path such as `/tikvpb.Tikv/RawGet`.
    ///
    /// # Errors
    /// Returns UNIMPLEMENTED if the service or method is unknown.
    pub(crate) fn find<'a>(&self, path: &'a str) -> Result<(&Rc<dyn Service>, &'a str, Shape), Status> {
        let (name, method) = path
            .strip_prefix('/')
            .and_then(|path| path.split_once('/'))
            .ok_or_else(|| Status::unimplemented(format!("malformed method name: {path:?}")))?;
        // A server has two to six services, so a linear search is faster than hashing.
        let service = self
            .services
            .iter()
            .find(|service| service.name() == name)
            .ok_or_else(|| Status::unimplemented(format!("unknown service {name}")))?;
        let shape = service.shape(method).ok_or_else(|| Status::no_method(name, method))?;
        Ok((service, method, shape))
    }
}
