/*
 * A Spin model of the votes and leases of three nodes. Check it with
 * `python tests/protocol/model/check.py`.
 *
 * Vote, Count and Act are the steps of one poll in docs/protocol.md, section 3. Every step below
 * is atomic. Spin tries every order of steps, with any number of relinquished votes, crashes and
 * reboots.
 *
 * The safety claim is the assertion where a staged probe is committed: no probe appears while
 * another node serves one.
 *
 * These simplifications hide no errors:
 * - There are no ranks, and nodes do not track who sees a quorum. A node may request votes, vote,
 *   renew, step down and relinquish whenever the safety rules allow it, so the real protocol does
 *   a subset of what is checked. A hung agent, a frozen node, a cut link and a lost request are
 *   all modelled as a node that takes no step.
 * - Time is a global tick. A lease and a promise of the same length D represent the worst drift:
 *   L = D (1 - rho) / (1 + rho) ticks of the slowest clock last no longer than D of the fastest.
 *   D is 2 or 3 ticks instead of 27 s. Any number of steps fits into one tick.
 * - A vote request has no timestamp. It is identified by the remaining time of its lease (`left`)
 *   and by whether its candidate still counts it (`worth`). That distinguishes requests as the
 *   incarnation ID and the timestamps do, without unbounded numbers.
 * - Votes for relinquished, forgotten or expired requests are left out. Such a vote binds the
 *   voter and helps no candidate, which is the same as a voter that takes no step.
 * - Reading a request is not a separate step: a voter may act on any request ever advertised,
 *   however late. Granting a vote, advertising it and reading it are three separate steps.
 *
 * The model does not cover five nodes, forged markers, wall clock steps, Apache's check of
 * `lease_until`, state that is lost without a reboot, or liveness. Nor does it cover a late fence,
 * as on a frozen VM, because the clock below waits for the fence.
 */

#ifndef D
#define D 3                /* ticks for which a vote binds the voter */
#endif
#ifdef LEASE_LONGER_THAN_PROMISE
#define L (D + 1)
#else
#define L D                /* ticks for which a grant lasts, counted from the request */
#endif

/* A node's role. A staged probe is written and covered by the fence, but not yet renamed. */
#define PASSIVE 0
#define STAGED 1
#define ACTIVE 2
#define OFF 3

/* How a candidate regards a request that was granted. */
#define COUNTED 0
#define GIVEN_UP 1         /* relinquished, but not yet advertised as such */
#define RELEASED 2         /* advertised as relinquished, which frees the voter */
#define FORGOTTEN 3        /* the candidate has rebooted */

typedef Node {
    unsigned role : 2;
    unsigned fence : 3;        /* ticks until the fence removes probe and staged file, 0: none */
    unsigned hold : 3;         /* ticks of vote holdoff left after a boot */

    unsigned vote : 2;         /* the candidate that it voted for */
    unsigned promise : 3;      /* ticks for which that vote binds, 0: no promise */
    unsigned left : 3;         /* ticks left of the granted request's lease */
    unsigned worth : 2;        /* COUNTED, GIVEN_UP, RELEASED or FORGOTTEN */

    unsigned asks : 4;         /* the set of all requests ever advertised: bit k - 1 is
                                  the request whose lease runs for k more ticks */
    unsigned shown : 2;        /* the candidate of the vote in its marker */
    unsigned shown_left : 3;   /* ticks left of that request's lease, 0: no vote */

    unsigned granted_a : 3;    /* ticks left of the newest grant read from peer A */
    unsigned granted_b : 3     /* the same for peer B */
};

Node node[3];

#define me _pid
#define A ((_pid + 1) % 3)
#define B ((_pid + 2) % 3)
#define ME node[_pid]

#define min(x, y) ((x) < (y) -> (x) : (y))
#define max(x, y) ((x) > (y) -> (x) : (y))
#define count_down(x) x = ((x) > 0 -> (x) - 1 : 0)

#define up (ME.role != OFF)
#define serves(n) (node[n].role == ACTIVE)
#define has_file (ME.role == STAGED || ME.role == ACTIVE)

/* Count: a majority has granted the second newest of the three grants. */
#ifdef OWN_VOTE_NOT_BOUND
#define granted_me ((ME.asks & (1 << (L - 1))) -> L : 0)
#else
#define granted_me ((ME.promise > 0 && ME.vote == me && ME.worth == COUNTED) -> ME.left : 0)
#endif
#define lease max(min(granted_me, max(ME.granted_a, ME.granted_b)), min(ME.granted_a, ME.granted_b))

#ifdef LEASE_FROM_READ
#define lease_shown(v) L
#else
#define lease_shown(v) node[v].shown_left
#endif

/* A node without a promise may vote for any candidate. With a promise, it may only grant a newer
   request of the same incarnation of the same candidate. */
#ifdef VOTE_TWICE
#define may_grant(c, k) true
#else
#define may_grant(c, k) (ME.promise == 0 || (ME.vote == c && ME.worth != FORGOTTEN))
#endif
#define granted_already(c, k) \
    (ME.promise > 0 && ME.vote == c && ME.worth == COUNTED && ME.left >= k)

/* A promise lasts for D from the read, which lies between the request and now. SHORTEST_PROMISES
   assumes the earliest read, because a longer promise could only forbid more. */
#define least_promise(k) (D - (L - (k)))
#ifdef SHORTEST_PROMISES
#define may_bind_for(k, ticks) ((ticks) == least_promise(k))
#else
#define may_bind_for(k, ticks) (least_promise(k) <= (ticks) && (ticks) <= D)
#endif

inline forget_promise(n) {
    node[n].promise = 0; node[n].vote = 0; node[n].left = 0; node[n].worth = COUNTED
}

/* Candidate `me` stops counting the request that n granted. */
inline devalue(n, new_worth) {
    if
    :: node[n].promise > 0 && node[n].vote == me && node[n].worth == COUNTED ->
        node[n].worth = new_worth
    :: else
    fi;
    if
    :: node[n].shown == me -> node[n].shown = 0; node[n].shown_left = 0
    :: else
    fi
}

/* Advertise a relinquished request. If the node crashes first, its voters never learn of it. */
inline settle_given_up(n, new_worth) {
    if
    :: node[n].vote == me && node[n].worth == GIVEN_UP -> node[n].worth = new_worth
    :: else
    fi
}

inline forget_grants() {
    ME.granted_a = 0; ME.granted_b = 0; ME.asks = 0
}

inline remove_probe() {
    ME.role = PASSIVE; ME.fence = 0
}

/* A witness replaces the safety claim with the claim that some event never happens. Spin must
   refute it, or the model could be safe by doing nothing. These variables only observe. */
#ifdef WITNESS
#define WATCH(x) x
byte previous;             /* the node that was active last, plus one; 0: none yet */
bool fenced;               /* the fence removed its probe */
byte active_ticks[3];      /* ticks for which a node has been active */
byte freed_ticks[3];       /* ticks left of a promise that was released early */
bool promised[3];          /* had a promise when it crashed */
bool rebooted[3];          /* has booted since that crash */
bool voted_again[3];       /* has voted since that boot */
#define by_other (previous > 0 && previous != me + 1)
#define voters_any(x) \
    ((x[me] && granted_me > 0) || (x[A] && ME.granted_a > 0) || (x[B] && ME.granted_b > 0))
#else
#define WATCH(x) skip
#endif

#if defined ANOTHER_BECOMES_ACTIVE
#define SEEN_AT_COMMIT by_other
#elif defined HANDOVER_BY_RELEASE     /* with a vote that the previous node released */
#define SEEN_AT_COMMIT (by_other && voters_any(freed_ticks))
#elif defined VOTER_REBOOTS_AND_VOTES
#define SEEN_AT_COMMIT (by_other && voters_any(voted_again))
#elif defined FENCE_THEN_ANOTHER
#define SEEN_AT_COMMIT (by_other && fenced)
#else
#define SEEN_AT_COMMIT false
#endif
#ifdef FENCE_TAKES_STAGED_FILE
#define SEEN_AT_FENCE (ME.role == STAGED)
#else
#define SEEN_AT_FENCE false
#endif
#ifdef RENEWED_PAST_FIRST_LEASE
#define SEEN_AT_RENEW (active_ticks[me] >= L)
#else
#define SEEN_AT_RENEW false
#endif

/* Vote for any request that c has advertised, however long ago it was read. */
#define GRANT(c, k, ticks) \
    :: d_step { up && ME.hold == 0 && (node[c].asks & (1 << (k - 1))) && \
                may_grant(c, k) && !granted_already(c, k) && may_bind_for(k, ticks) -> \
        ME.vote = c; ME.left = k; ME.worth = COUNTED; ME.promise = ticks; \
        WATCH(voted_again[me] = rebooted[me]) }
/* No lease exceeds L ticks and no promise exceeds D. Smaller values mean that time has passed. */
#if L == 2
#define GRANT_ANY_STAMP(c, ticks) GRANT(c, 1, ticks) GRANT(c, 2, ticks)
#elif L == 3
#define GRANT_ANY_STAMP(c, ticks) GRANT(c, 1, ticks) GRANT(c, 2, ticks) GRANT(c, 3, ticks)
#else
#define GRANT_ANY_STAMP(c, ticks) \
    GRANT(c, 1, ticks) GRANT(c, 2, ticks) GRANT(c, 3, ticks) GRANT(c, 4, ticks)
#endif
#define GRANT_ANY(ticks) \
    GRANT_ANY_STAMP(me, ticks) GRANT_ANY_STAMP(A, ticks) GRANT_ANY_STAMP(B, ticks)

/* Count: only the newest grant is kept, so a late or repeated read changes nothing. */
#define READ_VOTE(v, granted) \
    :: d_step { up && node[v].shown == me && node[v].shown_left > 0 && lease_shown(v) > granted -> \
        granted = lease_shown(v) }

active [3] proctype Machine() {
    do
    /* Advertise a marker with a new request, this node's vote, and what it has relinquished. */
    :: d_step { up ->
        ME.asks = ME.asks | (1 << (L - 1));
        if
        :: ME.promise > 0 && ME.vote != me && ME.worth == COUNTED ->
            ME.shown = ME.vote; ME.shown_left = ME.left
        :: else -> ME.shown = 0; ME.shown_left = 0
        fi;
        settle_given_up(A, RELEASED); settle_given_up(B, RELEASED) }

    GRANT_ANY(1)
    GRANT_ANY(2)
#if D > 2
    GRANT_ANY(3)
#endif

    READ_VOTE(A, ME.granted_a)
    READ_VOTE(B, ME.granted_b)

    /* The candidate's marker says that the granted request is relinquished. */
    :: d_step { ME.promise > 0 && ME.worth == RELEASED ->
        WATCH(freed_ticks[me] = ME.promise);
        forget_promise(me) }

    /* Act: stage the probe, arm the fence for the end of the lease, and check the clock. This is
       one step because the check comes last: a node that was frozen before it goes no further. */
    :: d_step { ME.role == PASSIVE && lease > 0 ->
        ME.role = STAGED; ME.fence = lease }

    /* Act: commit by renaming the staged file, however long after the clock check. */
    :: d_step { ME.role == STAGED ->
#ifndef WITNESS
        assert(!serves(A) && !serves(B));
#endif
        WATCH(assert(!(SEEN_AT_COMMIT)));
        ME.role = ACTIVE;
        WATCH(previous = me + 1); WATCH(fenced = false); WATCH(active_ticks[me] = 0) }

    /* Act: move the fence forward after a renewal. */
    :: d_step { ME.role == ACTIVE && lease > ME.fence ->
        WATCH(assert(!(SEEN_AT_RENEW)));
        ME.fence = lease }

    /* The fence fires at some point in the last tick of the lease, which is the margin F. */
    :: d_step { has_file && ME.fence == 1 ->
        WATCH(assert(!(SEEN_AT_FENCE)));
        WATCH(fenced = fenced || ME.role == ACTIVE);
#ifdef FENCE_SPARES_STAGED
        if
        :: ME.role == ACTIVE -> ME.role = PASSIVE
        :: else
        fi;
        ME.fence = 0 }
#else
        remove_probe() }
#endif

    /* Act: step down. */
    :: d_step { has_file ->
        remove_probe() }

    /* Act: relinquish the votes once the probe is gone. */
#ifdef RELEASE_BEFORE_REMOVAL
    :: d_step { up ->
#else
    :: d_step { ME.role == PASSIVE ->
#endif
#ifndef RELEASED_STAMPS_COUNT
        forget_grants();
#endif
        if
        :: ME.vote == me -> forget_promise(me)
        :: else
        fi;
        devalue(A, GIVEN_UP); devalue(B, GIVEN_UP) }

    /* A crash removes the probe and /run. The node's last marker may still be on its way to a
       reader, and Apache serves it again after the boot. */
    :: d_step { up ->
        WATCH(promised[me] = ME.promise > 0); WATCH(voted_again[me] = false);
        remove_probe();
        ME.role = OFF; ME.hold = 0;
        forget_promise(me); forget_grants();
        devalue(A, FORGOTTEN); devalue(B, FORGOTTEN);
        settle_given_up(A, FORGOTTEN); settle_given_up(B, FORGOTTEN) }

    /* Boot. */
    :: d_step { ME.role == OFF ->
        ME.role = PASSIVE;
#ifndef NO_HOLD_AFTER_BOOT
        ME.hold = D;
#endif
        WATCH(rebooted[me] = promised[me]) }
    od
}

byte n;

/* Time passes on all nodes at once. It waits only for a fence that is due. */
active proctype Clock() {
    do
    :: d_step { node[0].fence != 1 && node[1].fence != 1 && node[2].fence != 1 ->
        n = 0;
        do
        :: n < 3 ->
            count_down(node[n].fence);
            count_down(node[n].hold);
            count_down(node[n].promise);
            count_down(node[n].left);
            count_down(node[n].shown_left);
            count_down(node[n].granted_a);
            count_down(node[n].granted_b);
            node[n].asks = node[n].asks >> 1;
            if
            :: node[n].promise == 0 -> forget_promise(n)
            :: else
            fi;
            if
            :: node[n].shown_left == 0 -> node[n].shown = 0
            :: else
            fi;
            WATCH(active_ticks[n] = (serves(n) -> min(active_ticks[n] + 1, D + 1) : 0));
            WATCH(count_down(freed_ticks[n]));
            n++
        :: else -> break
        od;
        n = 0 }
    od
}
