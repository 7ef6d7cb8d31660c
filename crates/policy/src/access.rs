//! Who may call an inbound, as MeshTrafficPermissions say: a part of a plan.

use std::collections::BTreeSet;

use crate::SERVICE_TAG;
use crate::legacy::Selector;
use crate::plan::{By, PolicyName, Value};
use crate::tags::Tags;

/// Clients, by what their certificates say.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Client {
    Anybody,
    /// Who has all of these tags, its service among them.
    Tagged(Tags),
    /// Who has this SPIFFE id or, where those below it are meant too, one that goes on after a slash.
    Spiffe {
        id: String,
        and_below: bool,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Verdict {
    Allow,
    /// Allowed, and counted as if it were denied: to see what a denial would do.
    AllowAndCount,
    Deny,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
struct Says {
    client: Client,
    verdict: Verdict,
}

/// Says nothing of anybody, until policies do. Who is not allowed may not call.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Access {
    /// Of `from`: the last one that names a client holds for it.
    in_turn: Vec<Value<Says>>,
    /// Of `rules`: each holds.
    together: Vec<Value<Says>>,
}

/// Some clients: one, unless it is one of the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Clients<'a> {
    pub are: &'a Client,
    pub but: Vec<&'a Client>,
}

/// What the certificate of a proxy says: its tags, of which one may have several values.
pub type Caller = BTreeSet<(String, String)>;

fn has(caller: &Caller, wanted: &Tags) -> bool {
    wanted.iter().all(|(key, value)| match value.as_str() {
        "*" if key == SERVICE_TAG => true,
        "*" => caller.iter().any(|(has, _)| has == key),
        _ => caller.contains(&(key.clone(), value.clone())),
    })
}

impl Client {
    fn is(&self, mesh: &str, caller: &Caller) -> bool {
        let services = caller.iter().filter(|(key, _)| key == SERVICE_TAG);
        match self {
            Self::Anybody => true,
            Self::Tagged(tags) => has(caller, tags),
            Self::Spiffe { id, and_below } => services.into_iter().any(|(_, service)| {
                let own = format!("spiffe://{mesh}/{service}");
                let rest = own.strip_prefix(id.as_str());
                rest.is_some_and(|rest| rest.is_empty() || *and_below && rest.starts_with('/'))
            }),
        }
    }
}

impl Access {
    pub(crate) fn say_in_turn(&mut self, client: Client, verdict: Verdict, by: &By) {
        self.in_turn.push(Value::of(Says { client, verdict }, by));
    }

    pub(crate) fn say(&mut self, client: Client, verdict: Verdict, by: &By) {
        self.together.push(Value::of(Says { client, verdict }, by));
    }

    /// Whether no policy says anything.
    pub fn is_silent(&self) -> bool {
        self.in_turn.is_empty() && self.together.is_empty()
    }

    /// Those that may call, unless they are [denied](Self::denied).
    pub fn allowed(&self) -> Vec<Clients<'_>> {
        self.which(|verdict| verdict != Verdict::Deny, |_| true)
    }

    /// The clients that are denied, whatever allows them. Without `rules`, a `from` item that denies the whole mesh
    /// is left out: [`allowed`](Self::allowed) already accounts for it.
    pub fn denied(&self) -> Vec<Clients<'_>> {
        let matters = |client: &Client| *client != Client::Anybody || !self.together.is_empty();
        self.which(|verdict| verdict == Verdict::Deny, matters)
    }

    /// A policy with `from` and one with `rules`, if both forms select the inbound.
    pub fn mixed_forms(&self) -> Option<(&PolicyName, &PolicyName)> {
        Some((self.in_turn.last()?.by()?, self.together.last()?.by()?))
    }

    /// Tells whether callers get in. Older permissions (`allowed`) count as long as no policy says anything. The mesh
    /// is that of both.
    pub fn lets_in<'a>(
        &'a self,
        allowed: &'a [Selector],
        mesh: &'a str,
    ) -> impl Fn(&Caller) -> bool + 'a {
        let (lets_in, denied) = (self.allowed(), self.denied());
        let is_one = move |some: &[Clients<'_>], caller: &Caller| {
            some.iter().any(|Clients { are, but }| {
                are.is(mesh, caller) && !but.iter().any(|but| but.is(mesh, caller))
            })
        };
        move |caller| {
            if self.is_silent() {
                return allowed.iter().any(|selector| has(caller, &selector.tags));
            }
            is_one(&lets_in, caller) && !is_one(&denied, caller)
        }
    }

    /// Those that are allowed and counted as denied.
    pub fn counted(&self) -> Vec<Clients<'_>> {
        self.which(|verdict| verdict == Verdict::AllowAndCount, |_| true)
    }

    fn which(
        &self,
        wanted: impl Fn(Verdict) -> bool,
        counts: impl Fn(&Client) -> bool,
    ) -> Vec<Clients<'_>> {
        let together = self.together.iter().filter(|says| wanted(says.verdict));
        let together = together.map(|says| Clients { are: &says.client, but: Vec::new() });
        let in_turn = self.in_turn.iter().enumerate();
        let in_turn = in_turn.filter(|(_, says)| wanted(says.verdict) && counts(&says.client));
        let in_turn = in_turn.filter_map(|(at, says)| {
            let later = self.in_turn[at + 1..].iter().filter(|later| !wanted(later.verdict));
            let but: Vec<_> = later.map(|later| &later.client).collect();
            let none_is_left =
                but.iter().any(|but| **but == Client::Anybody || **but == says.client);
            (!none_is_left).then_some(Clients { are: &says.client, but })
        });
        together.chain(in_turn).collect()
    }
}
