import java.util.*;
import java.util.concurrent.TimeUnit;
import org.apache.pulsar.client.admin.*;
import org.apache.pulsar.client.api.*;
import org.apache.pulsar.common.policies.data.*;
import org.apache.pulsar.common.schema.*;

/** Administers topics and uses schemas through the HTTP address in its argument. Fails at the first wrong result. */
public class Administer {
    static final String NAMESPACE = "shop/eu", ORDERS = "persistent://shop/eu/orders";

    public static class Order { public int total = 7; }
    public static class NotedOrder { public int total; public String note; }

    public static void main(String[] arguments) throws Exception {
        try (var admin = PulsarAdmin.builder().serviceHttpUrl(arguments[0]).build();
             var client = PulsarClient.builder().serviceUrl(arguments[0]).build()) {
            namespaces(admin);
            topics(admin, client);
            pairs(admin, client);
            details(admin, client);
        }
        System.out.println("done");
    }

    static void namespaces(PulsarAdmin admin) throws Exception {
        admin.brokers().healthcheck();
        var clusters = Set.copyOf(admin.clusters().getClusters());
        admin.tenants().createTenant("shop", TenantInfo.builder().allowedClusters(clusters).build());
        var namespaces = admin.namespaces();
        namespaces.createNamespace(NAMESPACE, clusters);
        namespaces.createNamespace("shop/us");
        namespaces.setRetention(NAMESPACE, new RetentionPolicies(60, -1));
        expect(new RetentionPolicies(60, -1), namespaces.getRetention(NAMESPACE));
        namespaces.setNamespaceMessageTTL(NAMESPACE, 3600);
        expect(3600, namespaces.getNamespaceMessageTTL(NAMESPACE));
        namespaces.setDeduplicationStatus(NAMESPACE, true);
        expect(true, namespaces.getDeduplicationStatus(NAMESPACE));
        namespaces.setSchemaCompatibilityStrategy(NAMESPACE, SchemaCompatibilityStrategy.BACKWARD);
        expect(SchemaCompatibilityStrategy.BACKWARD, namespaces.getSchemaCompatibilityStrategy(NAMESPACE));
        expect(List.of(NAMESPACE, "shop/us"), namespaces.getNamespaces("shop"));
    }

    static void topics(PulsarAdmin admin, PulsarClient client) throws Exception {
        var topics = admin.topics();
        topics.createPartitionedTopic(ORDERS, 2);
        topics.updatePartitionedTopic(ORDERS, 3);
        expect(3, topics.getList(NAMESPACE).size());
        expect(List.of(ORDERS), topics.getPartitionedTopicList(NAMESPACE));
        topics.createSubscription(ORDERS, "billing", MessageId.latest);
        expect(List.of("billing"), topics.getSubscriptions(ORDERS));
        try (var producer = client.newProducer(Schema.AVRO(Order.class)).topic(ORDERS).create()) {
            producer.newMessage().key("a").value(new Order()).send();
            producer.newMessage(Schema.AVRO(NotedOrder.class)).key("a").value(new NotedOrder()).send();
        }
        expect(2, admin.schemas().getAllSchemas(ORDERS).size());
        topics.skipAllMessages(ORDERS, "billing");
        expect(0L, backlog(admin));
        topics.resetCursor(ORDERS, "billing", 1L);
        expect(2L, backlog(admin));
        try (var consumer = client.newConsumer(Schema.AUTO_CONSUME()).topic(ORDERS).subscriptionName("billing").subscribe()) {
            expect(7, consumer.receive(30, TimeUnit.SECONDS).getValue().getField("total"));
            expect(2, consumer.receive(30, TimeUnit.SECONDS).getValue().getFields().size());
            expect(1, topics.getStats(ORDERS + "-partition-0").getSubscriptions().get("billing").getConsumers().size());
        }
        topics.deleteSubscription(ORDERS, "billing");
        topics.deletePartitionedTopic(ORDERS);
        expect(List.of(), topics.getList(NAMESPACE));
    }

    static void pairs(PulsarAdmin admin, PulsarClient client) throws Exception {
        admin.topics().createNonPartitionedTopic(ORDERS);
        var schema = Schema.KeyValue(Schema.STRING, Schema.JSON(Order.class), KeyValueEncodingType.SEPARATED);
        try (var consumer = client.newConsumer(schema).topic(ORDERS).subscriptionName("billing").subscribe();
             var producer = client.newProducer(schema).topic(ORDERS).create()) {
            producer.send(new KeyValue<>("ann", new Order()));
            var pair = consumer.receive(30, TimeUnit.SECONDS).getValue();
            expect("ann 7", pair.getKey() + " " + pair.getValue().total);
        }
        expect(SchemaType.KEY_VALUE, admin.schemas().getSchemaInfo(ORDERS).getType());
        admin.topics().delete(ORDERS);
    }

    static void details(PulsarAdmin admin, PulsarClient client) throws Exception {
        expect(true, admin.brokers().getVersion().contains("."));
        var cluster = admin.clusters().getCluster(admin.clusters().getClusters().get(0));
        expect(true, cluster.getBrokerServiceUrl().startsWith("pulsar://"));
        admin.namespaces().grantPermissionOnNamespace(NAMESPACE, "ann", Set.of(AuthAction.consume));
        expect(Map.of("ann", Set.of(AuthAction.consume)), admin.namespaces().getPermissions(NAMESPACE));
        admin.namespaces().revokePermissionsOnNamespace(NAMESPACE, "ann");
        var topic = "persistent://shop/eu/notes";
        try (var consumer = client.newConsumer().topic(topic).subscriptionName("s").property("a", "b").subscribe();
             var producer = client.newProducer().topic(topic).property("c", "d")
                 .batchingMaxPublishDelay(1, TimeUnit.MINUTES).create()) {
            producer.sendAsync("x".getBytes());
            var id = (MessageIdAdv) producer.send("y".getBytes());
            var found = admin.topics().getMessagesById(topic, id.getLedgerId(), id.getEntryId());
            expect(List.of("x", "y"), found.stream().map(one -> new String(one.getData())).toList());
            var stats = admin.topics().getStats(topic);
            expect(Map.of("a", "b"), stats.getSubscriptions().get("s").getConsumers().get(0).getMetadata());
            expect(Map.of("c", "d"), stats.getPublishers().get(0).getMetadata());
            expect(true, stats.getPublishers().get(0).getClientVersion().contains("Java"));
            expect(2L, admin.topics().getInternalStats(topic).entriesAddedCounter);
        }
    }

    static long backlog(PulsarAdmin admin) throws Exception {
        return admin.topics().getPartitionedStats(ORDERS, true).getSubscriptions().get("billing").getMsgBacklog();
    }

    static void expect(Object expected, Object found) {
        if (!expected.equals(found)) throw new AssertionError("expected " + expected + ", but found " + found);
    }
}
