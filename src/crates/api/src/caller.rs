//! The authenticated identity of an API caller.

use arctic_core::{
    model::{ClientId, Code, PeerId, Refused, ScopeSet},
    wire::request::OnBehalf,
};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Caller {
    Anonymous,
    /// A client with an access token.
    Client {
        client_id: ClientId,
        scopes: ScopeSet,
        /// The `jti` claim of the access token.
        token_id: String,
    },
    /// An operator who presented this host's recovery token.
    Recovery,
    /// A trusted peer that sends a request on its own behalf.
    Peer(PeerId),
    /// A trusted peer that sends a request on behalf of a client.
    Forwarded {
        by: PeerId,
        client: OnBehalf,
    },
}

impl Caller {
    pub(super) fn scopes(&self) -> ScopeSet {
        match self {
            Self::Client { scopes, .. } => scopes.clone(),
            Self::Forwarded { client, .. } => client.scopes.clone(),
            Self::Recovery => ScopeSet::admin(),
            Self::Anonymous | Self::Peer(_) => ScopeSet::default(),
        }
    }

    /// Returns the client id and scopes to send along when this agent passes the client's request to another peer.
    /// `proxied` is true if the client named that peer with `--peer`, and false if that peer owns the object. Fails
    /// unless the client sent it directly to this agent with an access token, so a request is passed on at most once.
    pub(super) fn on_behalf(&self, proxied: bool) -> Result<OnBehalf, Refused> {
        match self {
            Self::Client { client_id, scopes, .. } => {
                Ok(OnBehalf { client_id: *client_id, scopes: scopes.clone(), proxied })
            }
            Self::Recovery => Err(Refused::new(
                Code::Forbidden,
                "a recovery token is valid only on the agent that created it, so this request cannot be sent on \
                 to another peer",
            )
            .with_hint("send the request directly to that peer, or use a credential")),
            Self::Forwarded { client: OnBehalf { proxied: true, .. }, .. } => Err(Refused::new(
                Code::Conflict,
                "this peer does not own the object, and a proxied request cannot be forwarded again",
            )
            .with_hint("send the request without --peer, or directly to the peer that owns the object")),
            Self::Forwarded { .. } => {
                Err(Refused::new(Code::Conflict, "a forwarded request reached an agent that does not own the object")
                    .with_hint("the peers are not in sync yet; try again"))
            }
            Self::Anonymous | Self::Peer(_) => Err(Refused::new(
                Code::Forbidden,
                "only a request from an authenticated client can be forwarded to another peer",
            )),
        }
    }

    /// Returns the peer that forwarded a client's request to this agent as the owner of the object to change. Returns
    /// `None` for any other request, including one that was proxied with `--peer`.
    pub(super) fn forwarding_peer(&self) -> Option<PeerId> {
        match self {
            Self::Forwarded { by, client } if !client.proxied => Some(*by),
            _ => None,
        }
    }

    pub(super) fn client_id(&self) -> Option<ClientId> {
        match self {
            Self::Client { client_id, .. } | Self::Forwarded { client: OnBehalf { client_id, .. }, .. } => {
                Some(*client_id)
            }
            Self::Anonymous | Self::Recovery | Self::Peer(_) => None,
        }
    }

    /// Returns whether the caller is a client that chose this agent, either by connecting to it or with `--peer`.
    /// Returns false for a write request that another peer forwarded because this agent owns the object.
    pub(super) fn is_operator(&self) -> bool {
        matches!(self, Self::Client { .. } | Self::Forwarded { client: OnBehalf { proxied: true, .. }, .. })
    }

    pub(super) fn is_authenticated(&self) -> bool {
        *self != Self::Anonymous
    }
}

impl std::fmt::Display for Caller {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Anonymous => f.write_str("anonymous"),
            Self::Client { client_id, .. } => write!(f, "{client_id}"),
            Self::Recovery => f.write_str("recovery"),
            Self::Peer(id) => write!(f, "{id}"),
            Self::Forwarded { by, client } => write!(f, "{} via {by}", client.client_id),
        }
    }
}
