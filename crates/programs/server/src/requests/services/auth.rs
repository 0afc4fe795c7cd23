//! The credentials of a request (etcd: server/auth/store.go, AuthInfoFromCtx).

use std::cell::RefCell;
use std::sync::Arc;

use member::frontend::Credentials;

/// Builds the credentials for the requests of one connection. The latest credentials are cached, because most clients
/// send the same token each time.
#[derive(Clone, Debug, Default)]
pub struct Bearer {
    /// The common name of the client's certificate.
    common_name: Option<Arc<str>>,
    last: RefCell<Option<Arc<Credentials>>>,
}

impl Bearer {
    /// `common_name` is the name in the client's certificate.
    pub fn new(common_name: Option<Arc<str>>) -> Bearer {
        Bearer {
            common_name,
            last: RefCell::default(),
        }
    }

    /// Builds a request's credentials from its `token` or `authorization` header and the client certificate. Returns
    /// `None` if it has neither a token nor a certificate name.
    pub fn credentials(&self, token: Option<&str>, authorization: Option<&str>) -> Option<Arc<Credentials>> {
        let token = token.or(authorization);
        let token = token.map(|token| token.strip_prefix("Bearer ").unwrap_or(token));
        if token.is_none() && self.common_name.is_none() {
            return None;
        }
        let mut last = self.last.borrow_mut();
        if let Some(last) = last.as_ref().filter(|last| last.token.as_deref() == token) {
            return Some(last.clone());
        }
        let credentials = Arc::new(Credentials {
            token: token.map(str::to_owned),
            common_name: self.common_name.clone(),
        });
        *last = Some(credentials.clone());
        Some(credentials)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_taken_from_either_header() {
        let found = |name: Option<&str>, token, authorization| {
            let bearer = Bearer::new(name.map(Arc::from));
            // The second call returns the cached credentials.
            let twice = [0, 1].map(|_| bearer.credentials(token, authorization));
            assert_eq!(twice[0], twice[1]);
            let [found, _] = twice;
            found.map(|found| (found.token.clone(), found.common_name.clone()))
        };
        let token = Some("x.1".to_owned());
        assert_eq!(found(None, None, None), None);
        assert_eq!(found(None, Some("x.1"), Some("y.2")), Some((token.clone(), None)));
        assert_eq!(found(None, None, Some("Bearer x.1")), Some((token.clone(), None)));
        assert_eq!(found(Some("a"), None, None), Some((None, Some("a".into()))));
        assert_eq!(
            found(Some("a"), Some("x.1"), None),
            Some((token, Some("a".into())))
        );
    }
}
