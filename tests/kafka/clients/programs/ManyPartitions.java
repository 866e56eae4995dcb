import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/** Reads one message at a time from 40 partitions, pauses and rewinds some, and prints how many messages it has read. */
public class ManyPartitions {
    public static void main(String[] arguments) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0], "group.id", "g", "enable.auto.commit", false,
            "auto.offset.reset", "earliest", "fetch.max.wait.ms", 50);
        List<TopicPartition> partitions = new ArrayList<>();
        for (int number = 0; number < 40; number++) partitions.add(new TopicPartition(arguments[1], number));
        int read = 0;
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
             var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.assign(partitions);
            var random = new Random(1);
            for (int step = 0; step < 100; step++) {
                var partition = partitions.get(random.nextInt(partitions.size()));
                if (step % 10 == 3) {
                    consumer.pause(List.of(partition));
                    consumer.poll(Duration.ofMillis(100));
                }
                long offset = producer.send(new ProducerRecord<>(arguments[1], partition.partition(), "k", "v")).get().offset();
                consumer.resume(List.of(partition));
                read += expect(consumer, partition, offset);
                if (step % 10 == 7) {
                    consumer.seek(partition, offset);
                    read += expect(consumer, partition, offset);
                }
            }
        }
        System.out.println(read);
    }

    static int expect(Consumer<String, String> consumer, TopicPartition partition, long offset) {
        var records = consumer.poll(Duration.ofSeconds(20));
        if (records.records(partition).get(0).offset() != offset) throw new AssertionError(partition + " " + offset);
        return records.count();
    }
}
