//! A workload's host ports and exposed ports, as its clients see them.

use super::{ExposedPort, NetworkSpec, ServicePort};
use crate::ids::Name;
use crate::spec::PortProtocol;
use crate::spec::types::{Driver, Kind, Port, WorkloadSpec};

/// The name of the port that receives HTTP requests by default.
const HTTP_PORT_NAME: &str = "http";
/// The port of a URL such as `http://api`.
const HTTP_PORT: u16 = 80;

impl WorkloadSpec {
    /// Returns whether the workload has a host port or an exposed port.
    pub fn has_ports(&self) -> bool {
        !self.ports.is_empty() || !self.network.expose.is_empty()
    }

    /// Returns the names of the host ports, then those of the exposed ports.
    pub fn port_names(&self) -> impl Iterator<Item = &Name> {
        self.ports
            .iter()
            .map(|port| &port.name)
            .chain(self.network.expose.iter().map(|port| &port.name))
    }

    /// Returns whether the ingress can route HTTP requests to the workload. An exposed port alone stays private.
    pub fn is_web_service(&self) -> bool {
        let NetworkSpec {
            domains, ingress, ..
        } = &self.network;
        let has_http_host_port = self
            .ports
            .iter()
            .any(|port| port.name.as_str() == HTTP_PORT_NAME);
        self.kind != Kind::Job
            && (!domains.is_empty() || ingress.port.is_some() || has_http_host_port)
    }

    /// Returns the port that HTTP requests go to: `ingress.port`, the port named `http`, or else the first port.
    pub fn http_port(&self) -> Option<Name> {
        let named_http = || {
            self.port_names()
                .find(|name| name.as_str() == HTTP_PORT_NAME)
        };
        self.network
            .ingress
            .port
            .as_ref()
            .or_else(named_http)
            .or_else(|| self.port_names().next())
            .cloned()
    }

    /// Returns the exposed port with this name. `None` stands for the workload's first port, which may be a host port.
    pub fn exposed_port(&self, name: Option<&Name>) -> Option<&ExposedPort> {
        let name = name.or_else(|| self.port_names().next())?;
        self.network.expose.iter().find(|port| port.name == *name)
    }

    /// Returns the port numbers that clients use with the service's name. The first is the default.
    pub fn service_ports(&self) -> Vec<ServicePort> {
        let http = self
            .http_port()
            .filter(|name| self.is_web_service() || name.as_str() == HTTP_PORT_NAME);
        let first_auto = || {
            self.ports
                .iter()
                .find(|port| self.listen_port(port).is_none())
                .map(|port| &port.name)
        };
        let host = self
            .ports
            .iter()
            .filter_map(|port| Some((self.listen_port(port)?, &port.name)));
        let exposed = self
            .network
            .expose
            .iter()
            .map(|port| (port.port, &port.name));
        let alias = http
            .as_ref()
            .or_else(first_auto)
            .filter(|_| !self.network.all_ports)
            .map(|name| (HTTP_PORT, name));
        let mut ports: Vec<ServicePort> = Vec::new();
        for (number, name) in host.chain(exposed).chain(alias) {
            if ports.iter().all(|port| port.number != number) {
                ports.push(ServicePort {
                    number,
                    name: name.clone(),
                });
            }
        }
        let default = http.as_ref().or_else(|| self.port_names().next());
        ports.sort_by_key(|port| Some(&port.name) != default);
        ports
    }

    /// Returns the number that the program listens on for a host port, if it is the same for every replica.
    pub fn listen_port(&self, port: &Port) -> Option<u16> {
        match &self.driver {
            Driver::Container(container) => container
                .ports
                .get(port.name.as_str())
                .copied()
                .or(port.fixed),
            Driver::Process => port.fixed,
        }
    }

    /// Returns whether a host port would bypass a login, a password or an allow-list. `has_gate` says that the ingress
    /// requires authentication, which the environment can do whatever the spec says.
    pub fn is_protected(&self, has_gate: bool) -> bool {
        let ingress = &self.network.ingress;
        !ingress.allow.is_empty() || (self.is_web_service() && (has_gate || ingress.is_private()))
    }

    /// Returns whether hosts outside the cluster may connect to a host port.
    pub fn is_port_open(&self, port: &Port, is_protected: bool) -> bool {
        if !is_protected {
            return self.network.open_ports.unwrap_or(port.fixed.is_some());
        }
        // A UDP port does not lead to the site, and `publish` cannot take its place.
        let protocol = (self.container()).and_then(|found| found.protocols.get(port.name.as_str()));
        self.network.open_ports == Some(true) && protocol == Some(&PortProtocol::Udp)
    }

    /// Returns whether the spec has settings that servers below cluster level 5 cannot store.
    pub fn uses_network_features(&self) -> bool {
        !self.network.is_default() || self.has_env_references()
    }
}
