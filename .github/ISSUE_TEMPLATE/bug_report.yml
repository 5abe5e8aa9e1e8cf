name: Something is wrong
description: A worker, a command or a page does not do what it says
body:
  - type: textarea
    id: what
    attributes:
      label: What happens, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: repeat
    attributes:
      label: How can we see it?
      description: The smallest task and the commands that show it. Part of the worker's log helps.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions and settings
      description: What these two commands print. Take passwords and names of customers out.
      placeholder: |
        celery -A proj report
        celery -A proj strategies doctor
      render: text
    validations:
      required: true
