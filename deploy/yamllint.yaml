extends: default
ignore: [templates/]  # Helm templates are not valid YAML until they are rendered.
rules:
  document-start: disable
  line-length: {max: 120}
  comments: {min-spaces-from-content: 1}
