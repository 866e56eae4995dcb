import java.nio.file.Files;
import java.nio.file.Path;
import org.apache.flink.table.api.EnvironmentSettings;
import org.apache.flink.table.api.TableEnvironment;

/** Runs a file with a CREATE TABLE, any views and a query up to the present end of its topic, and prints the rows. */
public class FlinkQuery {
    public static void main(String[] arguments) throws Exception {
        TableEnvironment tables = TableEnvironment.create(EnvironmentSettings.inStreamingMode());
        tables.getConfig().set("parallelism.default", "1");
        for (String option : new String[] {"rest.bind-address", "jobmanager.bind-host", "taskmanager.bind-host"}) {
            tables.getConfig().set(option, "127.0.0.1");
        }
        String[] statements = Files.readString(Path.of(arguments[0])).split(";\n");
        for (int at = 0; at < statements.length - 1; at++) {
            tables.executeSql(statements[at].replace("WITH (", "WITH ('scan.bounded.mode' = 'latest-offset',"));
        }
        tables.executeSql(statements[statements.length - 1]).collect().forEachRemaining(System.out::println);
    }
}
