"""The views of the console. Each view turns responses from the cluster into the page that the template renders."""
