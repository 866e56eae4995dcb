"""The blocking form of the admin API."""

from collections.abc import (
    Callable,
)

from magnetar.client import admin as aio_admin
from magnetar.client._admin import access as aio_access
from magnetar.client._admin import geo as aio_geo
from magnetar.client._admin import limits as aio_limits
from magnetar.client._admin import rebalance
from magnetar.client._admin import tier as aio_tier
from magnetar.client._admin import transactions as aio_transactions
from magnetar.client._admin.definitions import api as aio_definitions
from magnetar.client._core.portal import Portal
from magnetar.client._schema import registry
from magnetar.client.sync._facade import Facade, blocking


class Topics(Facade[aio_admin.Topics]):
    __doc__ = aio_admin.Topics.__doc__

    create = blocking(aio_admin.Topics.create)
    add_partitions = blocking(aio_admin.Topics.add_partitions)
    share = blocking(aio_admin.Topics.share)
    list = blocking(aio_admin.Topics.list)
    describe = blocking(aio_admin.Topics.describe)
    delete = blocking(aio_admin.Topics.delete)
    split = blocking(aio_admin.Topics.split)
    merge = blocking(aio_admin.Topics.merge)
    policy = blocking(aio_admin.Topics.policy)
    redrive = blocking(aio_admin.Topics.redrive)
    compact = blocking(aio_admin.Topics.compact)
    restore = blocking(aio_admin.Topics.restore)
    undoable = blocking(aio_admin.Topics.undoable)
    cancel_restore = blocking(aio_admin.Topics.cancel_restore)
    undo_time = blocking(aio_admin.Topics.undo_time)
    erase = blocking(aio_admin.Topics.erase)
    erasure = blocking(aio_admin.Topics.erasure)


class Namespaces(Facade[aio_admin.Namespaces]):
    __doc__ = aio_admin.Namespaces.__doc__

    policy = blocking(aio_admin.Namespaces.policy)


class Tier(Facade[aio_tier.Tier]):
    __doc__ = aio_tier.Tier.__doc__

    set = blocking(aio_tier.Tier.set)
    status = blocking(aio_tier.Tier.status)
    pause = blocking(aio_tier.Tier.pause)
    resume = blocking(aio_tier.Tier.resume)
    offload = blocking(aio_tier.Tier.offload)
    verify = blocking(aio_tier.Tier.verify)
    restore = blocking(aio_tier.Tier.restore)


class Geo(Facade[aio_geo.Geo]):
    __doc__ = aio_geo.Geo.__doc__

    add_peer = blocking(aio_geo.Geo.add_peer)
    remove_peer = blocking(aio_geo.Geo.remove_peer)
    peers = blocking(aio_geo.Geo.peers)
    list = blocking(aio_geo.Geo.list)
    enable = blocking(aio_geo.Geo.enable)
    disable = blocking(aio_geo.Geo.disable)
    status = blocking(aio_geo.Geo.status)
    wait = blocking(aio_geo.Geo.wait)
    verify = blocking(aio_geo.Geo.verify)
    pause = blocking(aio_geo.Geo.pause)
    resume = blocking(aio_geo.Geo.resume)
    throttle = blocking(aio_geo.Geo.throttle)
    switch = blocking(aio_geo.Geo.switch)
    failover = blocking(aio_geo.Geo.failover)
    reseed = blocking(aio_geo.Geo.reseed)


class Limits(Facade[aio_limits.Limits]):
    __doc__ = aio_limits.Limits.__doc__

    namespace = blocking(aio_limits.Limits.namespace)
    principal = blocking(aio_limits.Limits.principal)
    list = blocking(aio_limits.Limits.list)


class Transactions(Facade[aio_transactions.Transactions]):
    __doc__ = aio_transactions.Transactions.__doc__

    list = blocking(aio_transactions.Transactions.list)
    describe = blocking(aio_transactions.Transactions.describe)
    abort = blocking(aio_transactions.Transactions.abort)


class Subscriptions(Facade[aio_admin.Subscriptions]):
    __doc__ = aio_admin.Subscriptions.__doc__

    create = blocking(aio_admin.Subscriptions.create)
    list = blocking(aio_admin.Subscriptions.list)
    search = blocking(aio_admin.Subscriptions.search)
    describe = blocking(aio_admin.Subscriptions.describe)
    explain = blocking(aio_admin.Subscriptions.explain)
    peek = blocking(aio_admin.Subscriptions.peek)
    locate = blocking(aio_admin.Subscriptions.locate)
    skip = blocking(aio_admin.Subscriptions.skip)
    seek = blocking(aio_admin.Subscriptions.seek)
    reset_offsets = blocking(aio_admin.Subscriptions.reset_offsets)
    set_filter = blocking(aio_admin.Subscriptions.set_filter)
    pause = blocking(aio_admin.Subscriptions.pause)
    resume = blocking(aio_admin.Subscriptions.resume)
    limit = blocking(aio_admin.Subscriptions.limit)
    delete = blocking(aio_admin.Subscriptions.delete)


class AccessTokens(Facade[aio_access.AccessTokens]):
    __doc__ = aio_access.AccessTokens.__doc__

    create = blocking(aio_access.AccessTokens.create)
    list = blocking(aio_access.AccessTokens.list)
    revoke = blocking(aio_access.AccessTokens.revoke)


class KafkaAcls(Facade[aio_access.KafkaAcls]):
    __doc__ = aio_access.KafkaAcls.__doc__

    list = blocking(aio_access.KafkaAcls.list)
    create = blocking(aio_access.KafkaAcls.create)
    delete = blocking(aio_access.KafkaAcls.delete)


class AccessControl(Facade[aio_access.AccessControl]):
    __doc__ = aio_access.AccessControl.__doc__

    grant = blocking(aio_access.AccessControl.grant)
    revoke = blocking(aio_access.AccessControl.revoke)
    list = blocking(aio_access.AccessControl.list)
    check = blocking(aio_access.AccessControl.check)
    whoami = blocking(aio_access.AccessControl.whoami)
    mode = blocking(aio_access.AccessControl.mode)
    group_acls = blocking(aio_access.AccessControl.group_acls)

    def __init__(self, portal: Callable[[], Portal], inner: aio_access.AccessControl) -> None:
        super().__init__(portal, inner)
        self.tokens = AccessTokens(portal, inner.tokens)
        self.kafka_acls = KafkaAcls(portal, inner.kafka_acls)


class Schemas(Facade[registry.Schemas]):
    __doc__ = registry.Schemas.__doc__

    register = blocking(registry.Schemas.register)
    check = blocking(registry.Schemas.check)
    list = blocking(registry.Schemas.list)
    describe = blocking(registry.Schemas.describe)
    delete = blocking(registry.Schemas.delete)
    compatibility = blocking(registry.Schemas.compatibility)


class Ledgers(Facade[aio_admin.Ledgers]):
    __doc__ = aio_admin.Ledgers.__doc__

    list = blocking(aio_admin.Ledgers.list)
    describe = blocking(aio_admin.Ledgers.describe)
    verify = blocking(aio_admin.Ledgers.verify)
    recover = blocking(aio_admin.Ledgers.recover)


class BrokerServers(Facade[aio_admin.BrokerServers]):
    __doc__ = aio_admin.BrokerServers.__doc__

    list = blocking(aio_admin.BrokerServers.list)
    describe = blocking(aio_admin.BrokerServers.describe)
    drain = blocking(aio_admin.BrokerServers.drain)
    undrain = blocking(aio_admin.BrokerServers.undrain)
    crashed = blocking(aio_admin.BrokerServers.crashed)
    forget = blocking(aio_admin.BrokerServers.forget)


class BookieServers(Facade[aio_admin.BookieServers]):
    __doc__ = aio_admin.BookieServers.__doc__

    list = blocking(aio_admin.BookieServers.list)
    in_rack = blocking(aio_admin.BookieServers.in_rack)
    drain = blocking(aio_admin.BookieServers.drain)
    drain_rack = blocking(aio_admin.BookieServers.drain_rack)
    undrain = blocking(aio_admin.BookieServers.undrain)
    cordon = blocking(aio_admin.BookieServers.cordon)
    cordon_rack = blocking(aio_admin.BookieServers.cordon_rack)
    uncordon = blocking(aio_admin.BookieServers.uncordon)
    uncordon_rack = blocking(aio_admin.BookieServers.uncordon_rack)
    decommission = blocking(aio_admin.BookieServers.decommission)
    maintenance = blocking(aio_admin.BookieServers.maintenance)
    last_copies = blocking(aio_admin.BookieServers.last_copies)
    forget_disk = blocking(aio_admin.BookieServers.forget_disk)


class Cluster(Facade[aio_admin.Cluster]):
    __doc__ = aio_admin.Cluster.__doc__

    health = blocking(aio_admin.Cluster.health)
    traffic = blocking(aio_admin.Cluster.traffic)
    usage = blocking(aio_admin.Cluster.usage)
    repair = blocking(aio_admin.Cluster.repair)
    check_ports = blocking(aio_admin.Cluster.check_ports)
    undo_window = blocking(aio_admin.Cluster.undo_window)
    check_rollout = blocking(aio_admin.Cluster.check_rollout)
    level = blocking(aio_admin.Cluster.level)
    raise_level = blocking(aio_admin.Cluster.raise_level)
    policy = blocking(aio_admin.Cluster.policy)


class Rebalance(Facade[rebalance.Rebalance]):
    __doc__ = rebalance.Rebalance.__doc__

    plan = blocking(rebalance.Rebalance.plan)
    auto = blocking(rebalance.Rebalance.auto)
    apply = blocking(rebalance.Rebalance.apply)
    list = blocking(rebalance.Rebalance.list)
    status = blocking(rebalance.Rebalance.status)
    moves = blocking(rebalance.Rebalance.moves)
    throttle = blocking(rebalance.Rebalance.throttle)
    pause = blocking(rebalance.Rebalance.pause)
    resume = blocking(rebalance.Rebalance.resume)
    cancel = blocking(rebalance.Rebalance.cancel)
    rollback = blocking(rebalance.Rebalance.rollback)
    verify = blocking(rebalance.Rebalance.verify)


class Definitions(Facade[aio_definitions.Definitions]):
    __doc__ = aio_definitions.Definitions.__doc__

    plan = blocking(aio_definitions.Definitions.plan)
    apply = blocking(aio_definitions.Definitions.apply)
    export = blocking(aio_definitions.Definitions.export)


class Admin:
    __doc__ = aio_admin.Admin.__doc__

    def __init__(self, portal: Callable[[], Portal], inner: aio_admin.Admin) -> None:
        self.topics = Topics(portal, inner.topics)
        self.namespaces = Namespaces(portal, inner.namespaces)
        self.limits = Limits(portal, inner.limits)
        self.transactions = Transactions(portal, inner.transactions)
        self.tier = Tier(portal, inner.tier)
        self.geo = Geo(portal, inner.geo)
        self.subscriptions = Subscriptions(portal, inner.subscriptions)
        self.access = AccessControl(portal, inner.access)
        self.schemas = Schemas(portal, inner.schemas)
        self.ledgers = Ledgers(portal, inner.ledgers)
        self.brokers = BrokerServers(portal, inner.brokers)
        self.bookies = BookieServers(portal, inner.bookies)
        self.cluster = Cluster(portal, inner.cluster)
        self.rebalance = Rebalance(portal, inner.rebalance)
        self.definitions = Definitions(portal, inner.definitions)
