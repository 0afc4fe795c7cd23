//! Stand-ins for password hashing and token signing. Unlike the real algorithms, they are cheap and deterministic.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::auth::{Claims, Secrets};
use api::error::Status;

use crate::node::Node;
use crate::plan::Plan;

/// Long enough that no token expires within a run, even if clocks jump.
const TOKEN_TTL: Duration = Duration::from_secs(24 * 3600);

/// Uses each password as its own hash. Even without a salt, no two hashes are equal, because the simulation never
/// reuses a password.
#[derive(Debug)]
struct PlainSecrets {
    signs: bool,
    seed: AtomicU64,
}

impl Secrets for PlainSecrets {
    fn hash_password(&self, password: &str) -> Result<String, Status> {
        Ok(password.to_owned())
    }

    fn is_password(&self, password: &str, hash: &[u8]) -> bool {
        password.as_bytes() == hash
    }

    fn token_prefix(&self) -> Option<String> {
        let seed = self.seed.fetch_add(1, Ordering::Relaxed);
        (!self.signs).then(|| format!("{:x}", fastrand::Rng::with_seed(seed).u64(..)))
    }

    fn sign(&self, claims: &Claims) -> Result<String, Status> {
        let binding = claims.binding.as_deref().unwrap_or_default();
        Ok(format!("{} {} {binding}", claims.user, claims.revision))
    }

    fn verify(&self, token: &str) -> Option<Claims> {
        claims(token)
    }
}

/// The claims of a signed token, or `None` for a simple token.
pub fn claims(token: &str) -> Option<Claims> {
    let (user, rest) = token.split_once(' ')?;
    let (revision, binding) = rest.split_once(' ')?;
    Some(Claims {
        user: user.to_owned(),
        revision: revision.parse().ok()?,
        binding: Some(binding.to_owned()),
    })
}

/// Configures the password and token stand-ins on every node. In each run, either all members sign their tokens or none
/// does.
pub fn set_up(nodes: &mut [Node], plan: &Plan) {
    let mut chance = plan.rng("secrets");
    let signs = chance.u8(0..3) == 0;
    for node in nodes {
        node.config.secrets = Arc::new(PlainSecrets {
            signs,
            seed: AtomicU64::new(chance.u64(..)),
        });
        node.config.auth_token_ttl = TOKEN_TTL;
    }
}
