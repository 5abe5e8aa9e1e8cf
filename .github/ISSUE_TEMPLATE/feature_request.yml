name: Something is missing
description: What you want to do, and cannot
body:
  - type: textarea
    id: what
    attributes:
      label: What do you want to do?
      description: Tell us about your jobs and your customers, rather than about a setting.
    validations:
      required: true
  - type: textarea
    id: today
    attributes:
      label: What do you do today instead?
