import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.serialization.*;

/**
 * Consumes the four partitions of `orders` with group.protocol=consumer. The program creates the topic `kill` when the
 * test should kill the broker, and continues when the cluster has only one broker left.
 */
public class IncrementalGroup {
    private static final String GROUP = "billing";
    private static final Map<String, KafkaConsumer<String, String>> consumers = new LinkedHashMap<>();
    private static final Map<TopicPartition, String> owners = new HashMap<>();
    private static final Set<String> received = new HashSet<>();
    private static String bootstrap;
    private static int sent, revoked;

    public static void main(String[] args) throws Exception {
        bootstrap = args[0];
        try (Admin admin = Admin.create(Map.of("bootstrap.servers", bootstrap))) {
            start("classic", "classic").subscribe(List.of("orders"), listener("classic"));
            exchange();
            start("early", "consumer").subscribe(List.of("orders"));
            expectError("early", "group.protocol=classic");
            consumers.remove("classic").close();
            start("invalid", "consumer").subscribe(new SubscriptionPattern("(orders"));
            expectError("invalid", "unclosed group");

            revoked = 0;
            start("one", "consumer").subscribe(List.of("orders"), listener("one"));
            exchange();
            start("two", "consumer").subscribe(new SubscriptionPattern("ord.*"), listener("two"));
            while (Collections.frequency(owners.values(), "two") < 2) poll();
            exchange();
            for (var consumer : consumers.values()) consumer.commitSync();

            admin.createTopics(List.of(new NewTopic("kill", 1, (short) 1)));
            while (admin.describeCluster().nodes().get().size() > 1) poll();
            exchange();
            for (var consumer : consumers.values()) consumer.commitSync();
            check(revoked == 2, "only the partitions of the second member have moved");
            describe(admin);

            consumers.remove("one").close();
            exchange();
            consumers.remove("two").close();
            var offsets = admin.listConsumerGroupOffsets(GROUP).partitionsToOffsetAndMetadata().get();
            System.out.println(offsets.values().stream().mapToLong(OffsetAndMetadata::offset).sum() + " of " + sent);
            admin.deleteConsumerGroups(List.of(GROUP)).all().get();
        }
    }

    private static void describe(Admin admin) throws Exception {
        var group = admin.describeConsumerGroups(List.of(GROUP)).all().get().get(GROUP);
        check(group.type() == GroupType.CONSUMER && group.groupState() == GroupState.STABLE, "the group is stable");
        check(group.partitionAssignor().equals("uniform") && group.members().size() == 2, "it has two members");
        for (var member : group.members()) {
            var assigned = consumers.get(member.clientId()).assignment();
            check(member.assignment().topicPartitions().equals(assigned), "the assignment is described");
        }
        var listed = admin.listGroups(new ListGroupsOptions().withTypes(Set.of(GroupType.CONSUMER))).all().get();
        check(listed.size() == 1, "the group is listed with its type");
    }

    private static KafkaConsumer<String, String> start(String name, String protocol) {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap, "group.id", GROUP, "client.id", name,
            "group.protocol", protocol, "auto.offset.reset", "earliest");
        consumers.put(name, new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer()));
        return consumers.get(name);
    }

    private static ConsumerRebalanceListener listener(String name) {
        return new ConsumerRebalanceListener() {
            public void onPartitionsAssigned(Collection<TopicPartition> partitions) {
                for (var partition : partitions) check(owners.put(partition, name) == null, "it has one owner");
            }

            public void onPartitionsRevoked(Collection<TopicPartition> partitions) {
                revoked += partitions.size();
                owners.keySet().removeAll(partitions);
            }
        };
    }

    /** Publishes a record to each partition, and waits until the group has received all records. */
    private static void exchange() throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            for (int partition = 0; partition < 4; partition++) {
                producer.send(new ProducerRecord<>("orders", partition, null, "" + sent++)).get();
            }
        }
        while (received.size() < sent) poll();
    }

    private static void poll() {
        for (var consumer : consumers.values()) {
            for (var record : consumer.poll(Duration.ofMillis(50))) check(received.add(record.value()), "it is new");
        }
    }

    private static void expectError(String name, String text) {
        try (var consumer = consumers.remove(name)) {
            while (true) consumer.poll(Duration.ofMillis(50));
        } catch (KafkaException error) {
            check(error.getMessage().contains(text), "the error gives the cause: " + error);
        }
    }

    private static void check(boolean holds, String what) {
        if (!holds) throw new IllegalStateException("not true: " + what);
    }
}
