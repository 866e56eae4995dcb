import java.time.Duration;
import java.util.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.*;

/** With each SASL mechanism over TLS, publishes a record, commits its offset, and prints what a new consumer reads. */
public class LogIn {
    public static void main(String[] args) throws Exception {
        var partition = new TopicPartition("app-1", 0);
        for (String mechanism : List.of("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512")) {
            String module = mechanism.equals("PLAIN") ? "plain.PlainLoginModule" : "scram.ScramLoginModule";
            String login = "org.apache.kafka.common.security." + module
                + " required username=\"" + args[2] + "\" password=\"" + args[3] + "\";";
            Map<String, Object> settings = Map.of("bootstrap.servers", args[0], "security.protocol", "SASL_SSL",
                "ssl.truststore.location", args[1], "ssl.truststore.password", "password", "sasl.mechanism", mechanism,
                "sasl.jaas.config", login, "group.id", "app", "enable.auto.commit", false);
            long offset;
            try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
                offset = producer.send(new ProducerRecord<>("app-1", mechanism)).get().offset();
            }
            try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
                consumer.assign(List.of(partition));
                consumer.commitSync(Map.of(partition, new OffsetAndMetadata(offset, Optional.of(2), "")));
            }
            try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
                consumer.assign(List.of(partition));
                ConsumerRecords<String, String> records;
                do records = consumer.poll(Duration.ofSeconds(1)); while (records.isEmpty());
                for (var record : records) System.out.println(record.value());
            }
        }
    }
}
