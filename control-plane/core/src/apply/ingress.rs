//! Applies changes to ingress settings, certificates and ACME orders. This module only sees encrypted keys.

use optimus_common::Name;

use super::*;
use crate::ingress::budget::record_issuance;
use crate::ingress::dns::managed_names;
use crate::ingress::{CertificateLookup, base_wildcard, check_settings, host_routes, is_orderable};
use crate::state::audit::truncate_utf8;

/// The result of a change, or its refusal.
type Outcome = Result<ApplyResult, ApplyResult>;

impl Applier<'_> {
    pub(super) fn change_ingress(&mut self, change: IngressChange) -> ApplyResult {
        let outcome = match change {
            IngressChange::SetSettings(settings) => self.set_ingress_settings(settings),
            IngressChange::SetCertificate {
                name,
                certificate,
                data_key,
            } => self.set_certificate(name, certificate, data_key),
            IngressChange::RemoveCertificate { name } => self.remove_certificate(name),
            IngressChange::SetSealedSettings { settings, data_key } => {
                self.set_sealed_settings(*settings, data_key)
            }
            IngressChange::AddChallengeRecord(record) => {
                let records = &mut self.ingress_mut().challenge_records;
                if records.len() >= CHALLENGE_RECORDS_MAX {
                    records.remove(0);
                }
                records.push(record);
                Ok(self.done())
            }
            IngressChange::RemoveChallengeRecord(record) => {
                self.ingress_mut()
                    .challenge_records
                    .retain(|stored| *stored != record);
                Ok(self.done())
            }
            IngressChange::SuggestRenewal {
                host,
                fingerprint,
                at,
            } => Ok(self.edit_ingress(|ingress| {
                let is_current = ingress
                    .acme_certificates
                    .get(&host)
                    .is_some_and(|stored| stored.fingerprint() == fingerprint);
                if is_current {
                    ingress.suggested_renewals.insert(host, at);
                }
                is_current
            })),
            IngressChange::SetDnsRecord { name, record } => Ok(self.set_dns_record(name, record)),
            IngressChange::SetDeadDnsTargets(targets) => {
                self.ingress_mut().dead_dns_targets = targets;
                Ok(self.done())
            }
            IngressChange::Renew { host } => self.request_renewal(host),
            IngressChange::SetAccount { account, data_key } => {
                self.set_acme_account(account, data_key)
            }
            IngressChange::ClearAccount => {
                Ok(self.edit_ingress(|ingress| ingress.account.take().is_some()))
            }
            IngressChange::SetChallenge {
                host,
                token,
                key_authorization,
            } => self.set_challenge(host, token, key_authorization),
            IngressChange::ClearChallenge { host } => Ok(self.edit_ingress(|ingress| {
                ingress
                    .orders
                    .get_mut(&host)
                    .is_some_and(|order| order.challenge.take().is_some())
            })),
            IngressChange::Issued {
                host,
                certificate,
                data_key,
            } => self.store_issued(host, certificate, data_key),
            IngressChange::OrderFailed {
                host,
                error,
                next_attempt,
            } => self.fail_order(host, error, next_attempt),
            IngressChange::Forget {
                orders,
                certificates,
            } => Ok(self.edit_ingress(|ingress| {
                for host in &certificates {
                    ingress.suggested_renewals.remove(host);
                }
                let orders = orders
                    .iter()
                    .filter_map(|host| ingress.orders.remove(host))
                    .count();
                orders
                    + certificates
                        .iter()
                        .filter_map(|host| ingress.acme_certificates.remove(host))
                        .count()
                    > 0
            })),
        };
        outcome.unwrap_or_else(|refusal| refusal)
    }

    fn ingress_mut(&mut self) -> &mut Ingress {
        Arc::make_mut(&mut self.state.ingress)
    }

    /// Applies an edit that returns whether it changed anything.
    fn edit_ingress(&mut self, edit: impl FnOnce(&mut Ingress) -> bool) -> ApplyResult {
        if edit(self.ingress_mut()) {
            self.done()
        } else {
            self.unchanged()
        }
    }

    fn set_ingress_settings(&mut self, settings: IngressSettings) -> Outcome {
        if self.state.ingress.settings == settings {
            return Ok(self.unchanged());
        }
        within(
            "trusted proxies",
            settings.trusted_proxies.len(),
            TRUSTED_PROXIES_MAX,
        )?;
        within(
            "bytes of CA certificates",
            settings.acme.ca_pem.as_ref().map_or(0, String::len),
            CERTIFICATE_BYTES_MAX,
        )?;
        check_settings(self.state, &settings).map_err(|conflict| refused(*conflict))?;
        let ingress = self.ingress_mut();
        // The new ACME settings may fix the cause of failed orders, so their backoff ends.
        if ingress.settings.acme != settings.acme {
            let retried = ingress.orders.iter().map(|(host, order)| {
                (
                    host.clone(),
                    AcmeOrder {
                        next_attempt: None,
                        ..order.clone()
                    },
                )
            });
            ingress.orders = retried.collect();
        }
        // A binding takes effect only when an account is registered.
        let key_id = |acme: &AcmeSettings| {
            acme.external_account
                .as_ref()
                .map(|account| account.key_id.clone())
        };
        if settings.acme.external_account.is_some()
            && key_id(&settings.acme) != key_id(&ingress.settings.acme)
        {
            ingress.account = None;
        }
        ingress.settings = settings;
        Ok(self.done())
    }

    fn set_dns_record(&mut self, name: String, record: Option<Box<DnsRecord>>) -> ApplyResult {
        let is_managed = managed_names(&self.state.ingress.settings).contains(&name);
        self.edit_ingress(|ingress| match record.filter(|_| is_managed) {
            Some(mut record) => {
                if let Some(error) = &mut record.error {
                    truncate_utf8(error, ORDER_ERROR_MAX);
                }
                ingress.dns_records.insert(name, *record);
                true
            }
            None => ingress.dns_records.remove(&name).is_some(),
        })
    }

    fn set_sealed_settings(
        &mut self,
        settings: IngressSettings,
        data_key: WrappedDataKey,
    ) -> Outcome {
        // A refused change must not store the data key.
        check_settings(self.state, &settings).map_err(|conflict| refused(*conflict))?;
        self.ensure_data_key(&SecretScope::cluster(), data_key)?;
        self.set_ingress_settings(settings)
    }

    fn set_certificate(
        &mut self,
        name: Name,
        certificate: StoredCertificate,
        data_key: WrappedDataKey,
    ) -> Outcome {
        let existing = &self.state.ingress.certificates;
        within(
            "certificates",
            existing.len() + usize::from(!existing.contains_key(&name)),
            CERTIFICATES_MAX,
        )?;
        self.admit_certificate(&certificate, data_key)?;
        self.ingress_mut()
            .certificates
            .insert(name, Arc::new(certificate));
        Ok(self.done())
    }

    fn remove_certificate(&mut self, name: Name) -> Outcome {
        if self.state.ingress.settings.fallback_certificate.supplied() == Some(&name) {
            return Err(refused(IngressError::IsFallbackCertificate(name)));
        }
        match self.ingress_mut().certificates.remove(&name) {
            Some(_) => Ok(self.done()),
            None => Err(refused(IngressError::NoSuchCertificate(name))),
        }
    }

    /// Checks a certificate's size, and stores the data key that encrypts its private key.
    fn admit_certificate(
        &mut self,
        certificate: &StoredCertificate,
        data_key: WrappedDataKey,
    ) -> Result<(), ApplyResult> {
        within(
            "hosts in a certificate",
            certificate.hosts.len(),
            CERTIFICATE_HOSTS_MAX,
        )?;
        let bytes =
            certificate.chain.iter().map(Vec::len).sum::<usize>() + certificate.key_sealed.len();
        within("bytes of a certificate", bytes, CERTIFICATE_BYTES_MAX)?;
        self.ensure_data_key(&SecretScope::cluster(), data_key)
    }

    fn request_renewal(&mut self, host: String) -> Outcome {
        let settings = &self.state.ingress.settings;
        if settings.api_domain.as_ref() != Some(&host)
            && base_wildcard(settings).as_ref() != Some(&host)
            && host_routes(self.state, &host).is_empty()
        {
            return Err(refused(IngressError::NoSuchDomain(host)));
        }
        if !is_orderable(&settings.acme, &host)
            || crate::ingress::orders::is_reserved(&settings.acme, &host)
        {
            return Err(refused(IngressError::NotOrderable(host)));
        }
        if let Some((name, _)) = CertificateLookup::new(self.state, self.at).valid_supplied(&host) {
            return Err(refused(IngressError::HasSuppliedCertificate {
                host,
                name: name.to_string(),
            }));
        }
        if !settings.acme.enabled {
            return Err(refused(IngressError::AcmeDisabled(host)));
        }
        let host = CertificateLookup::new(self.state, self.at).ordered_name(&host);
        let order = self.order_mut(host)?;
        order.renew_requested = true;
        order.next_attempt = None;
        Ok(self.done())
    }

    fn set_acme_account(&mut self, account: AcmeAccount, data_key: WrappedDataKey) -> Outcome {
        within(
            "bytes of an ACME account",
            account.url.len() + account.key_sealed.len(),
            CERTIFICATE_BYTES_MAX,
        )?;
        self.ensure_data_key(&SecretScope::cluster(), data_key)?;
        self.ingress_mut().account = Some(account);
        Ok(self.done())
    }

    fn set_challenge(&mut self, host: String, token: String, key_authorization: String) -> Outcome {
        within(
            "bytes of an ACME challenge",
            host.len() + token.len() + key_authorization.len(),
            CHALLENGE_BYTES_MAX,
        )?;
        let at = self.at;
        let index = self.index;
        let order = self.order_mut(host)?;
        order.challenge = Some(PendingChallenge {
            token,
            key_authorization,
            index,
        });
        order.last_attempt = Some(at);
        Ok(self.done())
    }

    fn store_issued(
        &mut self,
        host: String,
        certificate: StoredCertificate,
        data_key: WrappedDataKey,
    ) -> Outcome {
        let existing = &self.state.ingress.acme_certificates;
        if existing
            .get(&host)
            .is_some_and(|stored| **stored == certificate)
        {
            return Ok(self.unchanged()); // Duplicate proposal.
        }
        within(
            "ACME certificates",
            existing.len() + usize::from(!existing.contains_key(&host)),
            ACME_HOSTS_MAX,
        )?;
        self.admit_certificate(&certificate, data_key)?;
        if self.state.had(Feature::FlatUrls) {
            let at = self.at;
            record_issuance(self.ingress_mut(), &host, &certificate, at);
        }
        let detail = EventDetail::CertificateIssued {
            not_after: certificate.not_after,
        };
        self.event(
            EventKind::CertificateIssued,
            &format!("domain/{host}"),
            detail,
            None,
        );
        let ingress = self.ingress_mut();
        ingress.orders.remove(&host);
        ingress.suggested_renewals.remove(&host);
        ingress
            .acme_certificates
            .insert(host, Arc::new(certificate));
        Ok(self.done())
    }

    fn fail_order(&mut self, host: String, mut error: String, next_attempt: Timestamp) -> Outcome {
        truncate_utf8(&mut error, ORDER_ERROR_MAX);
        let at = self.at;
        let subject = format!("domain/{host}");
        let order = self.order_mut(host)?;
        *order = AcmeOrder {
            challenge: None,
            failures: order.failures.saturating_add(1),
            last_error: Some(error.clone()),
            last_attempt: Some(at),
            next_attempt: Some(next_attempt),
            renew_requested: false,
        };
        self.event(
            EventKind::CertificateFailed,
            &subject,
            EventDetail::CertificateFailed {
                error,
                next_attempt,
            },
            None,
        );
        Ok(self.done())
    }

    /// Returns a host's order, creating it if necessary.
    fn order_mut(&mut self, host: String) -> Result<&mut AcmeOrder, ApplyResult> {
        let orders = &self.state.ingress.orders;
        within(
            "ACME orders",
            orders.len() + usize::from(!orders.contains_key(&host)),
            ACME_HOSTS_MAX,
        )?;
        Ok(self.ingress_mut().orders.entry(host).or_default())
    }
}

fn within(what: &str, count: usize, limit: usize) -> Result<(), ApplyResult> {
    if count > limit {
        Err(too_many(what, limit as u64))
    } else {
        Ok(())
    }
}

fn refused(error: IngressError) -> ApplyResult {
    ApplyResult::Refused(CommandError::Ingress(Box::new(error)))
}
