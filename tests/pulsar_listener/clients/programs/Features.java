import static java.util.concurrent.TimeUnit.*;

import java.util.*;
import java.util.concurrent.*;
import org.apache.pulsar.client.api.*;

/** Uses what only Java's client has, or does in its own way, at the URL in its argument. Fails at the first wrong result. */
public class Features {
    static PulsarClient client;

    public static void main(String[] arguments) {
        try {
            client = PulsarClient.builder().serviceUrl(arguments[0]).build();
            pattern();
            seekIntoBatch();
            chunks();
            leaders();
            shortLives();
            System.out.println("done");
            System.exit(0);
        } catch (Throwable error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    static ConsumerBuilder<String> consumer() { return client.newConsumer(Schema.STRING).subscriptionName("s#0"); }
    static ProducerBuilder<String> producer(String topic) { return client.newProducer(Schema.STRING).topic(topic); }
    static String next(Consumer<String> consumer) throws Exception { return consumer.receive(30, SECONDS).getValue(); }

    static void pattern() throws Exception {
        var consumer = consumer().topicsPattern("public/default/new:.*").patternAutoDiscoveryPeriod(1, HOURS)
            .subscriptionInitialPosition(SubscriptionInitialPosition.Earliest).subscribe();
        Thread.sleep(1000);
        producer("other").create().send("other");
        producer("new:1").create().send("new");
        expect("new", next(consumer));
        consumer.close();
    }

    static void seekIntoBatch() throws Exception {
        var consumer = consumer().topic("batch").subscribe();
        var producer = producer("batch").batchingMaxPublishDelay(1, HOURS).create();
        for (int i = 0; i < 5; i++) producer.sendAsync("" + i);
        producer.flush();
        for (int i = 0; i < 2; i++) next(consumer);
        consumer.seek(consumer.receive(30, SECONDS).getMessageId());
        expect("3", next(consumer));
        consumer.close();
        expect("2", next(consumer().topic("batch").subscribe()));
    }

    static void chunks() throws Exception {
        var builder = consumer().topic("chunks").subscriptionType(SubscriptionType.Shared).receiverQueueSize(2)
            .negativeAckRedeliveryDelay(100, MILLISECONDS).isAckReceiptEnabled(true);
        var both = List.of(builder.subscribe(), builder.subscribe());
        var producer = producer("chunks").enableBatching(false).enableChunking(true).chunkMaxMessageSize(1000).create();
        var missing = ConcurrentHashMap.<String>newKeySet();
        for (int i = 0; i < 40; i++) missing.add((i + " ").repeat(i % 2 * 3000 + 1));
        var threads = Executors.newFixedThreadPool(4);
        for (var value : List.copyOf(missing)) threads.submit(() -> producer.send(value));
        var returned = new HashSet<String>();
        for (int turn = 0; !missing.isEmpty() && turn < 2000; turn++) {
            var consumer = both.get(turn % 2);
            var message = consumer.receive(30, MILLISECONDS);
            if (message == null) continue;
            if (returned.add(message.getValue())) consumer.negativeAcknowledge(message);
            else {
                expect(true, missing.remove(message.getValue()));
                consumer.acknowledge(message);
            }
        }
        expect(0, missing.size());
        for (var consumer : both) consumer.close();
        expect(true, builder.subscribe().receive(1, SECONDS) == null);
    }

    static void leaders() throws Exception {
        var first = producer("leader").accessMode(ProducerAccessMode.Exclusive).create();
        var waiting = producer("leader").accessMode(ProducerAccessMode.WaitForExclusive).createAsync();
        Thread.sleep(1000);
        expect(false, waiting.isDone());
        first.close();
        var second = waiting.get(30, SECONDS);
        second.send("second");
        producer("leader").accessMode(ProducerAccessMode.ExclusiveWithFencing).create().send("third");
        expect("ProducerFencedException", second.sendAsync("late").handle((id, error) -> error.getClass().getSimpleName()).get());
    }

    static void shortLives() throws Exception {
        for (var topic : List.of("non-persistent://public/default/short", "short")) {
            var builder = consumer().topic(topic).subscriptionType(SubscriptionType.Shared).subscriptionMode(SubscriptionMode.NonDurable);
            var producer = producer(topic).create();
            for (var value : List.of("a", "b")) {
                var consumer = builder.subscribe();
                producer.send(value);
                expect(value, next(consumer));
                consumer.close();
                producer.send("unheard");
            }
        }
    }

    static void expect(Object expected, Object found) {
        if (!expected.equals(found)) throw new AssertionError("expected " + expected + ", but found " + found);
    }
}
